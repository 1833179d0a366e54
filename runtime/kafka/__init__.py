"""Kafka clients for all processes. `topics.py` administers, `topic_reader.py` reads, and `producer.py` writes.

There are two clients:

- aiokafka reads records. Faust manages the consumer group through it, and it gives access to whole compressed batches,
  which the worker unpacks in bulk. confluent-kafka would create a Python object for every record.
- confluent-kafka produces and administers. Its idempotent producer runs in native threads, so dead letters are sent
  while a checkpoint is running. Its admin client reports topic IDs, which reveal a recreated topic.

The price is `connection`, which translates the `EVIDENCE_KAFKA_*` settings for aiokafka, and a pinned version of
aiokafka, because `fetch` uses its private members.
"""
