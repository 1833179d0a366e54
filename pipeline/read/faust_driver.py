"""Imports Faust's driver for aiokafka.

Faust 0.15.3 imports `parse_kafka_version`, which aiokafka removed in 0.15, its first release with wheels for Python
3.15. Only Faust's producer calls it, and only for a fixed API version.
"""

from importlib import import_module
from typing import Any, Final

import aiokafka.util

vars(aiokafka.util).setdefault("parse_kafka_version", lambda text: tuple(map(int, text.split("."))))

driver: Final[Any] = import_module("faust.transport.drivers.aiokafka")
