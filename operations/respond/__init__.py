"""`evidence respond`: follows rollback signals, changes the flag, verifies the effect and notifies people.

Start with `responder.py`.
"""
