"""Finds the hours to export again, from hashes of the lake's records. Start with `lake_index.py`."""
