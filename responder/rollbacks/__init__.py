"""Every rollback, whether a rule's signal or a release's stop has ordered it.

`state` is the pure state machine. `signal_feed` and `traffic_watch` read its inputs, and `reports` tells people and
readouts about it. `incident_watch` knows which reports are repeats.
`responder.respond.rollback_loop` runs it.
"""
