"""The relay: reads other teams' topics, maps their records to events, and publishes the events to our three topics.

Start with the loop in `relay.py`. `sources.py` turns a record into events, and `publisher.py` sends them.
"""
