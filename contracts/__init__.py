"""The evidence contract, and the formats that all packages share. No I/O, no Kafka.

Start with `events`, which defines what services publish, and `flags`, which defines what a flag expects of them.
A record that breaks the contract becomes one of the `dead_letters`; `fates` lists what can become of a valid record.

Each subpackage has the details of one subject: `wire`, `flag_files`, `metrics` and `releases`. `text` and `yaml` parse
and format what people write.
"""
