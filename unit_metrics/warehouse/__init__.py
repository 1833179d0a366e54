"""Reads the tables that flag files name: users' Parquet and CSV files outside the lake.

Start with `rows`, which reads one table. `views` provides its rows to SQL, and `observations` to rollback rules.
"""
