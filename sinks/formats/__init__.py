"""The file formats of the lake: Parquet tables and segments."""
