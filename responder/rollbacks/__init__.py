"""Every rollback, whether a rule's signal or a release's stop has ordered it.

`state` is the pure state machine. `signal_feed` and `traffic_watch` read its inputs, and `reports` tells people and
readouts about it. `incident_watch` knows which reports are repeats, and `story_notifications` adds the story.
`responder.respond.rollback_loop` runs it. Notifications, the files in `rollbacks/` and the records of a stop are
derived from its state.

Nothing may delay a rollback: it knows nothing of incidents, its calls to the lake have a deadline, and other threads
read Kafka and send notifications.
"""
