"""Reads users' files as spreadsheets, databases and programs save them, and refuses what is ambiguous.

`listing` finds the files, `sheets` reads CSV and Parquet tables, `ids` lists of IDs, and `text` lines. They raise
UnreadableTable with one sentence that names the file, the problem and the fix.
"""
