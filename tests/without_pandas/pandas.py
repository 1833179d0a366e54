"""Hides pandas from commands that tests start, by being first on their path.

The product does not need pandas, but Arrow imports it if it is installed, which takes a fifth of a command's start.
"""
# ruff: noqa: INP001 - this directory is an entry of PYTHONPATH

raise ModuleNotFoundError("No module named 'pandas'", name="pandas")
