"""Reads the events of a slice of the units, and converts them to *calls* and *readings*: rows of a few numbers.

Start with `row_reader`. `reading_rows` is the only way from an event to a reading: with or without a flag, an event
goes through `convert_events`, and then through its corrections.
"""
