"""The DuckDB views of the lake, which `unit_metrics.views` creates for each connection.

Start with `views.sql`. `flag_views` adds the views of each flag.
Readouts read the same events as Arrow batches, with `records`. `warehouse_rows` reads the tables that flag files name.
"""
