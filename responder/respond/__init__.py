"""`evidence respond`: follows rollback signals, changes the flag, verifies the effect and notifies people.

`process.py` connects its parts. `rollback_loop.py` runs the rollbacks, and `responder.release` the releases.
"""
