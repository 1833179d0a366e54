"""Reads users' files in the forms that spreadsheets, databases and programs save, and refuses ambiguous content.

Start with `sheets`, which reads CSV, JSON and Parquet tables. `listing` finds the files, `ids` reads lists of IDs, and
`text` reads lines. All raise UnreadableTable with one sentence that names the file, the problem and the fix.
"""
