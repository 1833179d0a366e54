"""Reduces a lake to the small statistics of `readout.observed`.

Start with `trials`, which reads one candidate against control, and `samples`, which computes the statistics.
`readout.lake` puts all parts together.
"""
