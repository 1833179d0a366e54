"""The partitions that a worker owns, from their takeover to their buffers of valid events."""
