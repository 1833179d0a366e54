"""The documented name of `connect`. Our own code imports `unit_metrics.views`."""

from operations.live_facts import connect

__all__ = ["connect"]
