"""Keeps the analysts' tables up to date: `evidence export tables`. Start with `export.py`.

The tables are a pure function of the lake. Each file carries a *digest* of the inputs that it was computed from. A
round compares these digests with those of the lake, and rewrites the files that differ. So a killed export, a second
export and a deleted file need no recovery of their own.

| module | job |
|---|---|
| `export`, `process`, `metrics` | one export; the process that repeats it; that process's metrics |
| `specs` | the tables and their columns |
| `daily`, `hour_plan`, `hourly`, `hour_rows` | the tables with a file per hour: rounds, digests, files and rows |
| `lake_index`, `shards`, `links`, `file_summaries`, `record_hashes` | what is known of the lake without reading it |
| `request_rules`, `request_rows`, `file_rows` | the rows of `requests`, `facts` and `record_problems` |
| `comparisons`, `experiments`, `comparison_files`, `results_file` | `units`, `unit_metrics` and `results` |
| `erasure` | the promise of `evidence forget` |
| `destination`, `table`, `parquet_table`, `delta_table`, `cache_file` | the folder, and its two formats |
"""
