"""Finds the hours that are due, and writes their files. Start with `rounds.py`."""
