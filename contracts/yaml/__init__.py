"""Reads YAML with line numbers, and edits it without losing comments or layout."""
