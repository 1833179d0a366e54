"""Selects the units that a release compares, for readouts and for the view `comparison_<flag key>`.

Start with `population`, which connects the steps. `history` interprets the release by the current flag file and the
traffic, `entries` reads each unit's entry and metrics, and `cohort` pairs a candidate with control, in periods of
constant split.
"""
