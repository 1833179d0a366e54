"""Runs a model in llama.cpp's server."""

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

# A model this small continues a text better than it follows instructions, so the template adds nothing to the prompt.
PLAIN_TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"
SMALL_AND_QUICK = "--threads 1 --ctx-size 256 --parallel 1 --cache-ram 0 --no-repack --flash-attn off"


@dataclass(frozen=True)
class Server:
    """A running `llama-server`."""

    url: str
    process: subprocess.Popen


@contextmanager
def llama_server(model_file: Path) -> Iterator[Server]:
    """Start a server on a free port, and wait until it has loaded the model."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["llama-server", "--model", model_file, "--host", "127.0.0.1", "--port", str(port), "--offline"]
    command += ["--jinja", "--chat-template", PLAIN_TEMPLATE, *SMALL_AND_QUICK.split()]

    log_file = model_file.with_suffix(".log")
    with log_file.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:  # noqa: S603
        try:
            while not _is_ready(port):
                if process.poll() is not None:
                    sys.exit(f"llama-server did not start; see {log_file}, and update llama.cpp if it is old")
                time.sleep(0.2)
            yield Server(f"http://127.0.0.1:{port}/v1", process)
        finally:
            process.kill()  # also ends a server that hangs


def _is_ready(port: int) -> bool:
    try:
        build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/health", timeout=1).close()
    except OSError:
        return False
    return True
