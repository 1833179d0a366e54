"""The metric kernel: pure definitions that readouts and rollback rules share.

For a metric, `first_exposures` finds each unit's entry, `ranges` finds the events in its metric window, and
`aggregating` computes their value. A *reading* is the number that one event contributes to a metric.
For requests, `grouping` groups attempts, `call_outcomes` pairs outcomes with attempts, `endings` picks the final
attempt, and `requests` builds the table. `tests/one_meaning` compares all users of the kernel with plain models.
"""
