"""Keeps the analysts' four tables up to date: `evidence export tables`. Start with `export.py`.

The tables are a pure function of the lake. Each file carries a *digest* of the inputs that it was computed from. A
round compares these digests with those of the lake, and rewrites the files that differ. So a killed export, a second
export and a deleted file need no recovery of their own.

| module | job |
|---|---|
| `export`, `process`, `metrics` | one export; the process that repeats it; that process's metrics |
| `events`, `event_index`, `event_digests`, `event_rows` | `events_once`, with a file per hour |
| `comparisons`, `experiments`, `comparison_files` | `units`, `unit_metrics` and `results`, computed per experiment |
| `destination`, `table`, `parquet_table`, `delta_table` | the folder, and its two formats |
"""
