"""Step 1, read: receives whole fetches from Kafka, and checks topics and offsets. Start at `consumer.py`."""
