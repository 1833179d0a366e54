"""Rollback signals: the rules of flag files, judged on the events of the last hours.

The way from an event to a signal:

1. `recent` reads new events from the lake, and keeps what each rule needs of them.
2. `evaluator` has the rules judged, once all partitions are read up to the end of a window. Slower rules have their
   own: `comparison_evaluator` and `segment_evaluator`.
3. A `detector` sees how close a rule comes to firing, and follows harm from its beginning to its end. There is one for
   each kind of rule: `severe_issue`, `missing_telemetry`, `rates`, `comparison` and `segment_harm`. `detectors`
   lists them, and `readings` says which events count for a metric.
4. `store` keeps the signals in the lake, and `pipeline/signaller.py` publishes them. `signal` is their format.

`backtest` judges the rules on the past, and `explanation` shows what is behind a signal.
"""
