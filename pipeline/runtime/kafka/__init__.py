"""Kafka clients for all processes. `topics.py` administers, `topic_reader.py` reads, and `producer.py` writes."""
