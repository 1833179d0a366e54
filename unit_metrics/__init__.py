"""Who is compared in a test, and the values of their metrics. Start at `views.py`, which opens a lake in DuckDB."""
