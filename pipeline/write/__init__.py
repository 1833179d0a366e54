"""Step 4, write: commits buffered events to the lake, and builds dead letters. Start at `checkpoint.py`."""
