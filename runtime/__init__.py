"""What all processes share: settings, tokens, Kafka clients, the HTTP server and logs. Start at `settings.py`."""
