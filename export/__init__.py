"""Keeps the analysts' tables up to date: `evidence export tables`. Start with `export.py`.

The tables are a pure function of the lake. Each file carries a *digest* of the inputs that it was computed from. A
round compares these digests with those of the lake, and rewrites the files that differ. So a killed export, a second
export and a deleted file need no recovery of their own.

The export is a process of its own, because an error in the responder could halt a release. Its rows come from the view
`events_once`, the kernel and the readout's entries, so there is no second definition of a duplicate, request or metric.
Feedback points to its request, because a request that collected feedback would be rewritten for each late rating.

| module | job |
|---|---|
| `export`, `process`, `metrics`, `spend` | one export; the process that repeats it; that process's metrics |
| `specs` | the tables and their columns |
| `index/` | what is known of the lake without reading it |
| `hours/`, `rows/` | the tables with a file per day or hour: their inputs, the due files, and their rows |
| `comparisons/` | `units`, `unit_metrics`, `results`, `results_over_time` and `segments` |
| `stored_calls` | the models of `model_calls`, for `evidence correct --model` |
| `erasure` | the promise of `evidence forget` |
| `destination/` | the folder, and its two formats |
"""
