"""Reads, corrects and replays dead letters. Start with `session.py`, which connects the other modules."""
