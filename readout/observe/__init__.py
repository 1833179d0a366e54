"""Reads the lake into the small statistics of `readout.observed`.

Start with `lake`, which puts all parts together. `candidates` reads one candidate against control, with the
subpackages `metrics`, `traffic`, `data_quality` and `release`. `live` and `unit` serve the pages of those names.

No code here sees all units. A function whose first parameter is a `UnitGroup` runs in a task, on the units of one
block, and returns a summary. Its caller gets the merged summary of all blocks; see `Cohort.summarise`. For a metric,
that summary is in `metrics.sums`, and `metrics.samples` turns it into statistics.
"""
