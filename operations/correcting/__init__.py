"""`evidence correct`: repairs wrong numbers in stored outcomes, by publishing a higher version of each.

`stored.py` reads the outcomes of a `selection.py` with all their versions. `decisions.py` decides which of them need
the `changes.py`, given the earlier commands in `sinks.correction_ledger`. `session.py` publishes the corrections.

With `--model`, `calls.py` says which model each call has, and `model_changes.py` applies `prices.py` to that model.
"""
