"""Rewrites committed files: compaction, retention, forgetting, upgrades and the Delta log.

Start with `rewriting.py`, which replaces files of a partition in one commit.
"""
