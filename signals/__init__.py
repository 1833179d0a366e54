"""Rollback signals: the rules of flag files, evaluated on recent events.

- `rules` has a detector for each kind of rule. A detector gets units' values from `unit_values`, and
  raises and ends signals.
- `statistics` has the tests that distinguish harm from chance.
- `evaluation` reads new events from the lake in a worker, and runs the detectors when they are due.

Start at `signal.py`, the format of signals, and then `rules/detector.py`. `store` keeps signals in the lake, `backtest`
evaluates the rules on past events, and `explanation` shows the data behind a signal.

A *look* is one evaluation of a sequential test. A *scope* is a combination of flag, rule, variation and segment.
"""
