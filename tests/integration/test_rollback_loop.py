"""The example loop: a gateway that swaps the model leads to one notification and a verified rollback."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.nightly


@pytest.mark.embedded
def test_a_silent_fallback_is_rolled_back(checkout):
    command = [sys.executable, "examples/rollback_loop", "swap", "--hurry"]
    loop = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    assert loop.returncode == 0, loop.stderr
    _, notification = loop.stdout.split("Notification after")
    assert "Rolled back: candidate of answer_model" in notification
    assert "another model answered" in notification
