"""The tables `units`, `unit_metrics` and `results`. Start with `tables.py`."""
