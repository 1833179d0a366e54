"""The commit protocol: manifests, their lineage, and the stored flag files. Start with `commit.py`."""
