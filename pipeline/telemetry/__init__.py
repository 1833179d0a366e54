"""A worker's Prometheus metrics and health checks. Start at `metrics.py`."""
