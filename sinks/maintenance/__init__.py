"""Rewrites committed files: compaction, retention, forgetting, upgrades and the Delta log."""
