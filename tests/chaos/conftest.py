"""The deployment that all scenarios use."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.chaos.load import make_deployment
from tests.support.deployment.deployment import Deployment

PARTITIONS = 6


@pytest.fixture
def deploy(tmp_path: Path) -> Callable[..., Deployment]:
    """Give a function that makes the deployment; keywords are those of `Deployment.make`."""

    def make(bootstrap: str, **more: Any) -> Deployment:  # any field of Settings
        return make_deployment(bootstrap, tmp_path / "home", **{"partitions": PARTITIONS, **more})

    return make
