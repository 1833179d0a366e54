"""The formats that all parts share: events, flag files, source files, columns and dead letters. No I/O, no Kafka.

Start with `events`, which defines the fields of an event; `wire_forms` converts what services send into that form.
`flag_files` defines the fields of a flag file, `flag_reader` parses and validates its text, and `flags` turns the
result into a `Contract`.
"""
