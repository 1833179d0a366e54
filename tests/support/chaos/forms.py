"""The two forms of the suite: a short one for every run of the tests, and a long one for `make chaos`."""

import os
from typing import Final

import pytest

IS_LONG: Final = "CHAOS_MINUTES" in os.environ

long_form: Final = pytest.mark.skipif(not IS_LONG, reason="for the long form: make chaos")
"""Marks a scenario that takes too long for every run."""
