"""Selects the units that a release compares, for readouts and for the view `comparison_<flag key>`.

Start with `population`. `unit_sets` runs a function on the entries of every slice, and merges the summaries. `cohort`
pairs a candidate with control, in periods of constant split, and `measurement` says which values count.
"""
