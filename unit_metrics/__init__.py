"""Selects the units that a test compares, and computes the values of their metrics.

The packages are layers, and each imports only those before it in this list:

- `kernel`: pure definitions of metrics and requests, which readouts and rollback rules share.
- `files`: readers of users' CSV, JSON and Parquet files.
- `lake`: a snapshot of the lake, as DuckDB views and as Arrow batches.
- `tasks`: runs a function on each slice of a snapshot.
- `experiments`: what happened to a flag, from its traffic and its flag files.
- `rows`: reads events as calls and readings.
- `entries`: computes each unit's first exposure from these, with its requests and metrics.
- `cache`: the rows and entries that a repeated readout keeps. `tasks` only carries its `store`.
- `history`: what the whole lake knows about those units, from before the release (CUPED) and from other flags.
- `cohorts`: which entries of a candidate and of control are compared.
- `views`: opens a lake with all views. Start here.
"""
