"""The metric kernel: pure definitions that readouts and rollback rules share.

`first_exposures` finds each unit's entry, `ranges` the events in its metric window, and `aggregating` their value. A
*reading* is the number that one event contributes to a metric. `grouping` decides which `calls` are one request,
and `endings` which of them is final. With their `call_outcomes`, `requests` then assembles the table of requests, and
`steps` gives a metric one reading per request. `tests/one_meaning` compares all users of the kernel with plain models.
"""
