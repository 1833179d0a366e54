"""Outages of a candidate in real time, from the model call to the notification. Start with `play.py`."""
