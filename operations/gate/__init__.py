"""Reads the results of offline evaluations, for `evidence gate`. Start with `evaluation.py`."""
