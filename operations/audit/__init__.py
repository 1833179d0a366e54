"""The audit of a lake: computes from the topics what the lake should hold, and compares it with what it does hold.

Records are read again with the worker's decoder. From there on the audit shares no code with the worker: it joins one
unit at a time in plain Python, and compares the result with the rows of the files that the manifests name. It does not
check refusals that depend on a worker's clock, settings or flag files at that time.

`audit` takes one partition after the other. `lake_files` and `topics` store in `scratch` what the lake and Kafka hold.
`offsets` compares it in SQL, and `units` unit by unit with the answers of `join`. `report` has what was found.
"""
