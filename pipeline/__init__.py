"""The worker: reads the topics, joins their events, and writes facts to the lake.

Start at `worker.py`. A record passes through the packages `read`, `decode`, `join` and `write`.
"""
