"""The file formats of the lake. Start with `tables.py` for the Parquet tables, and `segments.py` for open events."""
