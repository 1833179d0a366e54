"""Checks the topics against the lake, and continues a lake after its topics have changed.

Start with `checks.py` for `evidence topics check`, or `adoption.py` for `evidence topics adopt`.
"""
