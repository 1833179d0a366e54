"""The metric kernel: computes each unit's value from its events. Pure.

`aggregating`, `eligibility` and `requests` have the definitions that all callers share.

A readout asks for all metrics at one time: `entering` finds the entries, `pairs` their events, `measuring` the values.

A rollback rule asks for one metric at many times: `observing` reduces events to `observations`, `timeline` finds the
entries, `readings` their values at any time, and `sliding` those of sliding windows. `query` says the same in SQL.

`tests/one_meaning` compares all of them with one plain model.
"""
