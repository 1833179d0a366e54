"""`evidence respond`: follows rollback signals, changes the flag, verifies the effect and notifies people.

`process.py` connects its parts. Its two loops are in `responder.rollbacks` and `responder.release`.
"""
