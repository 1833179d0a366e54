"""The live sections of a readout. They are informational, because verdicts wait for metric windows.

Start at `rows.py`, which defines the results. `values` reads the provisional values, `activity` the requests of the
last hour, and `protection` what the responder has done and would do. `words` has their sentences.
"""
