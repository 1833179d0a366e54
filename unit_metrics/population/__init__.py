"""Selects the units that a release compares, for readouts and for the view `comparison_<flag key>`.

Start with `population`, which connects the steps:

1. `survey` counts a flag's traffic, and `history` interprets it by the current flag file.
2. `entry_tasks` convert the events of one slice of the units (`call_rows`, `reading_rows`), and compute each unit's
   entry and metrics. These rows (`entries`) stay with the tasks.
3. `unit_sets` runs a function on those rows in every slice, and merges the summaries that it returns.
4. `cohort` pairs a candidate with control, in periods of constant split, and `measurement` says which values count.
"""
