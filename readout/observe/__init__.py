"""Reads the lake into the small statistics of `readout.observed`.

Start with `lake`, which puts all parts together. `candidates` reads one candidate against control, and `samples`
computes the statistics.
"""
