"""The metric kernel: pure functions that compute each unit's value from its events.

A readout needs all metrics at one point in time. Start with `measuring`, which computes the values from the events that
`ranges` finds for each entry. `event_readings` says what an event adds to a metric.

A rollback rule needs one metric at many points in time. Start with `observing`, which reduces events to `observations`.
Then `timeline` finds the entries, `readings` computes their values at any time, and `sliding` does so for sliding
windows. `query` is the equivalent SQL. `attempts` and `fallbacks` compute the metrics that every flag has.

Readouts and rules share the definitions in `aggregating`, `eligibility`, `duplicates`, `first_exposures`, `outages` and
`requests`. A *reading* is the number that one event contributes to a metric. `tests/one_meaning` compares all these
modules with one plain model.
"""
