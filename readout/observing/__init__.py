"""Reduces a lake to the small statistics of `readout.observed`. `readout.lake` puts the parts together."""
