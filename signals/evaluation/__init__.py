"""Runs the rules in a worker: reads new events, and raises and ends signals. Start at `windows.py`."""
