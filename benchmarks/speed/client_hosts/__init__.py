"""Runs both clients in real servers, with brokers that are up, down or hanging."""
