"""`evidence respond`: follows rollback signals, changes the flag, verifies the effect and notifies people.

`process.py` connects its parts. `responder.py` is the loop for signals; `responder.release` has the loop for releases.
"""
