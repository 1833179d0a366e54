"""Plays the recordings of `releases.py` from stdin, and prints each readout as a line of JSON.

It runs inside an earlier version. So it imports only what `benchmarks.releases` has had since 0.2.0.
"""

import json
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.releases.release import LocalWorker, load_contract, observe, readout
from benchmarks.releases.services import Event


def readouts(recording: Iterable[Mapping[str, Any]], lake: Path) -> Iterator[bytes]:
    worker = LocalWorker(lake)
    for entry in recording:
        if "flag_file" in entry:
            worker.use(load_contract(entry["flag_file"], entry["name"]), entry["day"])
        elif "events" in entry:
            worker.read([Event(*fields, value.encode()) for *fields, value in entry["events"]], entry["day"])
        else:
            observed = observe(lake, entry["readout_of"], datetime.fromisoformat(entry["at"]))
            yield msgspec.json.encode(readout(observed))


def main() -> None:
    for recording in json.load(sys.stdin):
        with tempfile.TemporaryDirectory(prefix="release-") as folder:
            for line in readouts(recording, Path(folder, "lake")):
                sys.stdout.buffer.write(line + b"\n")


if __name__ == "__main__":
    main()
