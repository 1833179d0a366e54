"""Checks the topics, the lake and the settings, at a worker's start and while it runs."""
