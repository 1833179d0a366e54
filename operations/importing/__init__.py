"""`evidence import`: turns users' files into events, and sends them to Kafka or straight into a local lake.

`columns` interprets a table's columns, and `starter` writes a flag file if there is none. `tables` and `json_lines`
put events into the `spool`, which sorts and validates them for one of the `destinations`. `job` runs these steps.
"""
