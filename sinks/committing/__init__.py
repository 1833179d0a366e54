"""The commit protocol: manifests, their lineage, and the stored flag files."""
