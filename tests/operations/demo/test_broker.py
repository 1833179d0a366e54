"""The embedded broker gets a port that nothing else takes, and ends with the process that started it."""

import signal
import socket
import subprocess
import sys

import pytest

from operations.demo.broker import hold_port
from tests.support.waiting import until

OWNER = """
from operations.demo.broker import embedded_broker

with embedded_broker() as address:
    print(address.partition(":")[2], flush=True)
    input()
"""


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def test_a_held_port_is_free_for_a_server_but_not_for_a_client():
    with hold_port() as port, socket.socket() as client:
        assert not is_listening(port)
        with pytest.raises(OSError, match="in use"):
            client.bind(("127.0.0.1", port))
        with socket.create_server(("127.0.0.1", port)):
            assert is_listening(port)


@pytest.mark.slow_variations
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_the_broker_ends_when_its_owner_is_killed(ending, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with subprocess.Popen([sys.executable, "-c", OWNER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        port = int(owner.stdout.readline())
        assert is_listening(port)
        owner.send_signal(ending)
        owner.wait()
    until(lambda: not is_listening(port), what="the end of the broker")
