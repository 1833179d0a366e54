"""Simpler programs that read the same events and write the same facts."""
