"""Skips a test whose external program is not installed, except in CI."""

import os
from typing import NoReturn

import pytest

CI = os.environ.get("CI", "").lower() in {"1", "true"}


def missing(reason: str) -> NoReturn:
    """Skip the test on a laptop; fail it in CI, where the brokers must be available."""
    if CI:
        pytest.fail(reason)
    pytest.skip(reason)
