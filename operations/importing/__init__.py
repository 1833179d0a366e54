"""`evidence import`: turns users' files into events, and sends them to Kafka or straight into a local lake.

Start with `job`, which runs these steps. `columns` interprets a table's columns, and `starter` writes a flag file if
there is none. `tables` and `events` put events into the `spool`, which sorts them for one of the `destinations`.
"""
