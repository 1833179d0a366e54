"""The metric kernel: computes each unit's value from its events. Pure.

All callers share the definitions in `aggregating`, `eligibility`, `duplicates`, `entering`, `aftermaths` and
`requests`.

A readout asks for all metrics at one time: `pairs` finds each entry's events, and `measuring` its values.

A rollback rule asks for one metric at many times: `observing` reduces events to `observations`, `timeline` finds the
entries, `readings` their values at any time, and `sliding` those of sliding windows. `query` says the same in SQL.
`attempts` and `fallbacks` compute the metrics that every flag has.

`tests/one_meaning` compares all of them with one plain model.
"""
