"""Computes each unit's entry, with the requests and metrics in its metric windows, from its calls and readings.

Start with `computing`. Nothing here reads the lake. The resulting rows (`entries`) stay with their task.
"""
