"""Starts each host, sends it requests, and stops it as its platform would."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.speed.client_hosts.tasks import celery_app
from tests.support import ROOT
from tests.support.waiting import until

PATIENCE_S: Final = 60  # half of the time for which an event waits for a broker
NEXT: Final = ROOT / "build" / "next-host"
OFFLINE: Final = {"NEXT_TELEMETRY_DISABLED": "1"}


@dataclass
class Server:
    """A running host that serves HTTP."""

    process: subprocess.Popen
    home: Path
    port: int = 0

    @property
    def log(self) -> str:
        return (self.home / "log").read_text()

    def await_start(self) -> None:
        address = until(lambda: re.search(r"http://127\.0\.0\.1:(\d+)\s", self.log), what="the host's address")
        self.port = int(address[1])
        until(self._is_listening)

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    @contextmanager
    def open(self, action: str) -> Iterator[HTTPResponse]:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)) as connection:
            connection.request("GET", f"/{action}")
            with connection.getresponse() as response:
                assert response.status == 200
                yield response

    def request(self, action: str) -> float:
        """Send a request, and return its duration in seconds."""
        began = time.perf_counter()
        with self.open(action) as response:
            assert b"ok" in response.read()
        return time.perf_counter() - began

    def rest(self) -> None:
        """Do what the platform does when there are no requests."""

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(PATIENCE_S)


class Function(Server):
    """A serverless function: it is frozen once its `waitUntil` promises have resolved, and killed without notice."""

    def open(self, action: str):
        self.process.send_signal(signal.SIGCONT)
        return super().open(action)

    def rest(self) -> None:
        self.request("idle")
        self.process.send_signal(signal.SIGSTOP)

    def stop(self) -> None:
        self.rest()
        self.process.kill()


class CeleryWorker(Server):
    """A request is a task. Its duration leaves out the wait in the queue."""

    def await_start(self) -> None:
        self.drafts = self.home / "drafts"
        self.drafts.mkdir()
        self.app = celery_app(str(self.drafts))

    def request(self, action: str) -> float:
        with socket.socket(type=socket.SOCK_DGRAM) as replies, self.app.connection_for_write() as connection:
            replies.bind(("127.0.0.1", 0))
            replies.settimeout(PATIENCE_S)
            self.app.send_task("answer", (action, replies.getsockname()[1]), connection=connection)
            for task in self.drafts.glob("*.msg"):  # otherwise the worker could read a half-written file
                task.rename(self.home / task.name)
            return float(replies.recv(100))


_GUNICORN: Final = (
    "{python} -m gunicorn benchmarks.speed.client_hosts.service:wsgi() -b 127.0.0.1:0 --no-control-socket"
)
_UVICORN: Final = "{python} -m uvicorn --factory benchmarks.speed.client_hosts.service:asgi --host 127.0.0.1 --port 0"
_CELERY: Final = "{python} -m benchmarks.speed.client_hosts.tasks {home}"
HOSTS: Final = {
    "gunicorn-sync": (Server, _GUNICORN),
    "gunicorn-threads": (Server, f"{_GUNICORN} --threads 4"),
    "gunicorn-gevent": (Server, f"{_GUNICORN} -k gevent"),
    "gunicorn-preload": (Server, f"{_GUNICORN} --preload --workers 2"),
    "gunicorn-gevent-preload": (Server, f"{_GUNICORN} -k gevent --preload --workers 2"),
    "uvicorn": (Server, f"{_UVICORN} --no-access-log"),
    "uvicorn-workers": (Server, f"{_UVICORN} --no-access-log --workers 2"),
    "celery": (CeleryWorker, _CELERY),
    "node": (Server, "node client-ts/test/hosted-server.js"),
    "serverless": (Function, "node client-ts/test/hosted-server.js serverless"),
    "next": (Server, "node {next}/node_modules/next/dist/bin/next start {next} --hostname 127.0.0.1 --port 0"),
}


@contextmanager
def hosted(name: str, broker: str, topics: Mapping[str, str], exit_timeout: float) -> Iterator[Server]:
    """Yield a host that has answered its first request."""
    kind, template = HOSTS[name]
    settings = {"BROKER": broker, "TOPICS": json.dumps(topics), "EXIT_TIMEOUT": str(exit_timeout)}
    with TemporaryDirectory() as home, Path(home, "log").open("ab") as log:
        command = [word.format(python=sys.executable, home=home, next=NEXT) for word in template.split()]
        environment = os.environ | OFFLINE | settings
        process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log, start_new_session=True)
        host = kind(process, Path(home))
        try:
            host.await_start()
            host.request("plain")
            yield host
        except Exception as error:
            error.add_note(host.log[-3000:])
            raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def build_next() -> None:
    """Build the Next.js application with the packed client, as a user would."""
    shutil.rmtree(NEXT, ignore_errors=True)
    shutil.copytree(Path(__file__).with_name("next"), NEXT)
    route = (ROOT / "client-ts/test/hosted-route.js").read_text()
    (NEXT / "hosted-route.js").write_text(route.replace("../src/index.ts", "evidence-client"))

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=NEXT, env=os.environ | OFFLINE, stdout=sys.stderr, check=True)

    run("npm", "pack", "--silent", ROOT / "client-ts")
    run("npm", "install", "--silent", "--no-audit", *NEXT.glob("*.tgz"))
    run("node_modules/.bin/next", "build")
