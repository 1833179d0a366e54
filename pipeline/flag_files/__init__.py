"""Reads flag files, and makes all workers of a lake use the same versions."""
