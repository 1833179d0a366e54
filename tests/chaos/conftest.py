"""The deployment that all scenarios use."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.chaos.load import FLAG, SETTINGS
from tests.support.deployment.deployment import Deployment

PARTITIONS = 6


@pytest.fixture
def deploy(tmp_path: Path) -> Callable[..., Deployment]:
    """Give a function that makes the deployment; keywords are those of `Deployment.make`."""

    def make(bootstrap: str, **more: Any) -> Deployment:  # any field of Settings
        defaults = {"partitions": PARTITIONS, "flag": FLAG, **SETTINGS}
        return Deployment.make(bootstrap, tmp_path / "home", **{**defaults, **more})

    return make
