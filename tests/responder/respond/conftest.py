"""The fixtures of the responder's tests."""

import pytest

from tests.support.flag_services.apis import webhook
from tests.support.responder_scene import Scene


@pytest.fixture
def scene(tmp_path):
    hook = webhook()
    with hook.serving() as url:
        yield Scene(tmp_path, hook, url)
