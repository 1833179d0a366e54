"""Carries out every rollback, whether a rule's signal or a release's stop has ordered it.

`state` is the pure state machine, and `loop` runs it against the flag service and the traffic. `stops` derives the
records of a release's log from a state, and `reports` what people and readouts are told.
"""
