"""Reads, corrects and replays dead letters."""
