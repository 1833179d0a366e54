"""Notifications when the program exits."""

import subprocess
import sys

import pytest

from tests.support import ROOT

SEND_AND_EXIT = """
import socket
from responder.notifications.notifier import Notification, Notifier

refusing = socket.socket()
refusing.bind(("127.0.0.1", 0))
notifier = Notifier([f"json://127.0.0.1:{refusing.getsockname()[1]}"])
notifier.send(Notification("Rolled back", [], "", needs_action=True))
"""


@pytest.mark.slow
def test_an_exit_waits_for_the_first_attempt_but_not_for_retries():
    command = [sys.executable, "-c", SEND_AND_EXIT]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=True)
    assert result.stderr == "notification URL 1 failed, attempt 1 of 5; check the channel\n"
