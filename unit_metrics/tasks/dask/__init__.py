"""Runs tasks on a `dask.distributed` cluster, with the extra `dask`. Start with `engine.py`."""
