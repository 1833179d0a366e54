"""The folder or bucket prefix of the tables, and its two formats. Start with `folder.py`."""
