"""Selects the units that a test compares, and computes the values of their metrics.

Start with `views`, which opens a lake in DuckDB with the SQL of `query`. `population` selects the units, and
`unit_values` computes their metrics. `warehouse` reads metrics from users' tables, with the readers in `files`.
"""
