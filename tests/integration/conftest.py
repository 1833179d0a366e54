"""Deployments for the tests."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from operations.relay import relay as relay_module
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka
from tests.support.relay.deployment import Relayed


@pytest.fixture
def deploy(tmp_path: Path) -> Callable[..., Deployment]:
    """Give a function that makes a deployment on a broker; keyword arguments are those of `Deployment.make`."""

    def make(bootstrap: str, **more: Any) -> Deployment:  # any field of Settings
        return Deployment.make(bootstrap, tmp_path / "home", **more)

    return make


@pytest.fixture
def deployment(bootstrap: str, deploy: Callable[..., Deployment]) -> Deployment:
    """Give a deployment on Apache Kafka; on a laptop without Java or Maven, on the embedded broker."""
    return deploy(bootstrap)


@pytest.fixture
def on_apache(apache: ApacheKafka, deploy: Callable[..., Deployment]) -> Deployment:
    """Give a deployment on Apache Kafka."""
    return deploy(apache.bootstrap)


@pytest.fixture
def relayed(on_apache, monkeypatch):
    monkeypatch.setattr(relay_module, "COMMIT_INTERVAL_S", 0.3)
    return Relayed(on_apache)
