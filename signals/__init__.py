"""Rollback signals: the rules of flag files, evaluated on recent events.

- `rules` has a detector for each kind of rule. It gets units' values from `unit_metrics.unit_values`, and follows harm from
  beginning to end.
- `statistics` has the tests that tell harm from chance.
- `evaluation` reads new events from the lake in a worker, and runs the detectors when they are due.

`signal` is the format of signals, and `store` keeps them in the lake. `backtest` evaluates the rules on the past, and
`explanation` shows what is behind a signal.
"""
