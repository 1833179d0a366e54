"""S3 servers for tests: moto in a thread of this process, and MinIO and versitygw for the chaos tests."""

import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from tests.support.http_requests import get
from tests.support.ports import free_port
from tests.support.waiting import until

CREDENTIALS: Final = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1"}
"""The environment variables that a client needs, besides AWS_ENDPOINT_URL."""


@contextmanager
def moto_server() -> Iterator[str]:
    """Run an S3 server; yield its address."""
    from moto.s3.responses import S3Response  # noqa: PLC0415 - takes a second, and every run imports this module
    from moto.server import ThreadedMotoServer  # noqa: PLC0415

    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # it logs each request
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    put, turn = S3Response.put_object, threading.Lock()

    def put_in_turn(response: S3Response) -> Any:
        with turn:  # else two requests with `If-None-Match` can both create an object
            return put(response)

    try:
        with patch.object(S3Response, "put_object", put_in_turn):
            yield f"http://{host}:{port}"
    finally:
        server.stop()


@contextmanager
def versity_gateway(root: Path) -> Iterator[str]:
    """Run versitygw, which serves each subdirectory of `root` as a bucket; yield its address."""
    if shutil.which("versitygw") is None:
        sys.exit("versitygw is missing; run: go install github.com/versity/versitygw/cmd/versitygw@latest")
    port = free_port()
    keys = ["--access", CREDENTIALS["AWS_ACCESS_KEY_ID"], "--secret", CREDENTIALS["AWS_SECRET_ACCESS_KEY"]]
    command = ["versitygw", "--port", f"127.0.0.1:{port}", *keys, "--keep-alive", "--quiet", "posix", str(root)]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        until(lambda: listens(port), 30.0, "versitygw")
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait()


MINIO_MISSING: Final = "minio is missing; install conda-forge's package minio-server"
_MINIO_KEY: Final = "in-the-tests-only"


@dataclass(frozen=True)
class Minio:
    """A running MinIO with one bucket."""

    process: subprocess.Popen[bytes]
    endpoint: str
    lake: str

    @property
    def environment(self) -> dict[str, str]:
        keys = {"AWS_ACCESS_KEY_ID": _MINIO_KEY, "AWS_SECRET_ACCESS_KEY": _MINIO_KEY}
        return CREDENTIALS | keys | {"AWS_ENDPOINT_URL": self.endpoint}

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave all requests unanswered during the block."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def is_ready(self) -> bool:
        with suppress(OSError):
            return get(f"{self.endpoint}/minio/health/cluster", timeout_s=5).status == 200
        return False


@contextmanager
def minio_server(root: Path) -> Iterator[Minio]:
    """Run MinIO on a new directory, offline and with public metrics."""
    program = shutil.which("minio") or sys.exit(MINIO_MISSING)
    address, bucket = f"127.0.0.1:{free_port()}", f"evidence-{uuid.uuid4().hex[:12]}"
    (root / bucket).mkdir(parents=True)
    settings = {"MINIO_ROOT_USER": _MINIO_KEY, "MINIO_ROOT_PASSWORD": _MINIO_KEY, "MINIO_UPDATE": "off"}
    settings |= {"MINIO_BROWSER": "off", "MINIO_PROMETHEUS_AUTH_TYPE": "public"}
    command = [program, "server", "--quiet", "--address", address, str(root)]
    with subprocess.Popen(command, env=os.environ | settings, stdout=subprocess.DEVNULL) as process:
        try:
            server = Minio(process, f"http://{address}", f"s3://{bucket}/lake")
            until(server.is_ready, 90.0, "MinIO")
            yield server
        finally:
            process.kill()


def listens(port: int) -> bool:
    """Return whether a server on this machine accepts connections on the port."""
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def new_lake(endpoint: str) -> str:
    """Create a bucket on the server; return the URL of a lake in it."""
    name = f"evidence-{uuid.uuid4().hex[:12]}"
    request = urllib.request.Request(f"{endpoint}/{name}", method="PUT")  # noqa: S310 - the address is ours
    urllib.request.urlopen(request).close()  # noqa: S310
    return f"s3://{name}/lake"


def put_folder(endpoint: str, url: str) -> None:
    """Create the empty object by which a console shows a folder. `url` ends with a slash."""
    import boto3  # noqa: PLC0415 - few tests need it

    client = boto3.client("s3", "us-east-1", endpoint_url=endpoint)
    bucket, _, key = url.removeprefix("s3://").partition("/")
    client.put_object(Bucket=bucket, Key=key, Body=b"")
