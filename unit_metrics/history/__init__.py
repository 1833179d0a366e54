"""Reads what the whole lake knows about a test's units, beyond the flag's own days.

`values.py` has their metrics before the release, and `assignments.py` their variations of any flag. `period.py` selects
the time and the files for both. Start with `context.py`.
"""
