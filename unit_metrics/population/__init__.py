"""Selects the units that a release compares, for readouts and for the view `comparison_<flag key>`.

Start with `population`, which connects the steps:

1. `survey` counts a flag's traffic, and `history` interprets it by the current flag file.
2. `entry_tasks` read each unit's entry and metrics. The rows (`entries`) stay with the tasks, one slice of units each.
3. `unit_sets` runs a function on those rows in every slice, and merges the summaries that it returns.
4. `cohort` pairs a candidate with control, in periods of constant split, and `measurement` says which values count.
"""
