"""Counts what a program asks of a bucket of MinIO."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from unittest.mock import patch

from sinks.storage import open_storage, parallel_map
from tests.support.http_requests import get
from tests.support.lake.object_stores import Minio, minio_server

_METRICS_CACHE_S: Final = 11


class BucketMeter:
    """Tells what a bucket has served since the last reading."""

    def __init__(self, minio: Minio) -> None:
        self._minio = minio
        self._totals = self._read_totals()

    def read(self) -> str:
        before, self._totals = self._totals, self._read_totals()
        requests, sent = (now - earlier for now, earlier in zip(self._totals, before, strict=True))
        return f"{requests:7,.0f} requests {sent / 1e6:6.1f} MB from the bucket"

    def _read_totals(self) -> list[float]:
        time.sleep(_METRICS_CACHE_S)
        page = get(f"{self._minio.endpoint}/minio/v2/metrics/cluster").text
        return [
            sum(map(float, re.findall(rf"^minio_s3_{name}\S* (\S+)$", page, re.MULTILINE)))
            for name in ("requests_total", "traffic_sent_bytes")
        ]


@contextmanager
def copy_in_bucket(folder: Path) -> Iterator[Minio]:
    """Yield a server whose `lake` has the files of a folder. Meanwhile, the environment has its credentials."""
    with TemporaryDirectory() as home, minio_server(Path(home)) as minio, patch.dict(os.environ, minio.environment):
        bucket = open_storage(minio.lake)
        files = [file for file in folder.rglob("*") if file.is_file()]
        parallel_map(lambda file: bucket.replace(str(file.relative_to(folder)), file), files)
        yield minio
