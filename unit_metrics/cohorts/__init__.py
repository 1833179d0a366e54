"""Selects the units that a release compares, for readouts and for the view `comparison_<flag key>`.

Start with `population`. `entry_tasks` reads the entries of every slice, and `unit_sets` runs a function on them, and
merges the summaries. `cohort` pairs a candidate with control, in periods of constant split, and `measurement` says
which values count. `counted_readings` lists the readings behind the values of some units.
"""
