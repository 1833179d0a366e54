"""Reads a snapshot of the lake in tasks, so that no process needs all units in its memory.

`reader` divides the snapshot, and an `engine` runs a task for each part. Tasks return summaries, which `summaries`
merges. Rows that later tasks need again stay in a `scratch` file, on the machine that has read them.
Questions depend on earlier answers: a unit's weight depends on when all units arrived. Small lakes and Dask clusters
take the same path, so a new statistic must be a summary that can be merged.

Workers keep writing meanwhile, and may replace the files of the snapshot. A task that misses a file takes the newest
files of its partitions, and leaves out the records after the snapshot's offsets. So all tasks see the same records.
"""
