"""The statistical tests of rollback rules. Pure.

Start at `threshold_significance.py` for rules with a threshold, and at `cohorts.py` for comparisons with control.
"""
