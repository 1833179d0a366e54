"""Reads a snapshot of the lake in tasks, so that no process needs all units in its memory.

`reader` divides the snapshot, and an `engine` runs a task for each part. Tasks return summaries, which `summaries`
merges. Rows that later tasks need again stay in a `scratch` file, on the machine that has read them.
"""
