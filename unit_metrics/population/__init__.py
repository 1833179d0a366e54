"""Who is compared in a release, by the current flag file: for readouts, and for the view `comparison_<flag key>`.

`history` reads what the flag file and the traffic say about the release, `entries` reads each unit's entry and metrics,
and `cohort` puts a candidate beside control, in periods of constant split.
"""
