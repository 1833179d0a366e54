"""The web pages: readouts, the overview, signals, dead letters, units and backtests.

Start with `page`, which renders a readout as one file. `site` renders the pages that only `evidence serve` has.
"""
