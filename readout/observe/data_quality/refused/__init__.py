"""Decides which dead letters are missing in a test. Each SQL file is one step, and `counts.py` runs them."""
