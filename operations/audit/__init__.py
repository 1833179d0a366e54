"""The audit of a lake: computes from the topics what the lake should hold, and compares it with what it does hold.

Records are read again with the worker's decoder. From there on the audit shares no code with the worker: it joins one
unit at a time in plain Python, and compares the result with the rows of the files that the manifests name. It does not
check refusals that depend on a worker's clock, settings or flag files at that time.

Start at `audit`, which checks one partition at a time. `lake_files` and `topics` copy the rows of the lake and the
records of Kafka into the temporary tables of `scratch`. `offsets` compares these tables in SQL. `units` compares each
unit's rows with the result of `join`. `report` collects the findings.
"""
