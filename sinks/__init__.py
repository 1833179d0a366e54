"""The lake: storage, file formats, commits, snapshots and maintenance.

Start with `committing/manifest.py`, which describes the state of a partition. Readers find their files through
`snapshot.py`.
"""
