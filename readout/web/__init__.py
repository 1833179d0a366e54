"""Web pages: readouts, the overview, units and backtests."""
