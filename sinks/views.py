"""Keeps `sinks.views.connect`, which released programs import. Our own code imports `unit_metrics.views`."""

from unit_metrics.views import connect

__all__ = ["connect"]
