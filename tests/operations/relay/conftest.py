"""A schema registry for the tests of sources."""

import pytest

from tests.support.relay.registry_server import registry_server


@pytest.fixture
def server():
    with registry_server() as running:
        yield running
