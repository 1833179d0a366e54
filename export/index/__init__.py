"""What the export knows of the lake without reading it again. Start with `lake_index.py`."""
