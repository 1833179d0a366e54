"""The worker: reads the topics, joins their events, and writes facts to the lake.

Start at `worker.py`. A record takes these steps:

1. `read.consumer` receives whole fetches through Faust, and `partitions.intake` unpacks them.
2. `validate.decoder` validates events in bulk, and `validate.validator` explains why a record is invalid.
   `partitions.reader` buffers valid events until the next checkpoint.
3. In one checkpoint per `EVIDENCE_CLOSE_INTERVAL`, `join.close` joins the windows that have ended. `join.copy_barrier`
   holds a close back while other partitions may have misplaced records for it.
4. `write.checkpoint` writes new events to an open-events file, and closed windows to the tables.
   `sinks.committing.commit` then creates the next manifest, from which the next owner continues after a crash. Its
   number can be created only once, so a second writer is fenced.
"""
