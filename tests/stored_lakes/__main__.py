"""Stores a lake of a release: `python -m tests.stored_lakes NAME [EVIDENCE]`, by default of the version at hand.

Workers of `EVIDENCE` read a small stream, in several runs, and compact. In `tests/stored_lakes/NAME`, `lake` is what
they leave, with open events; `expected.jsonl` is what they make of the rest, `letters.json` has a dead letter of each
reason, `readout.json` is a saved readout, `tables.zip` has the export of `lake` in both formats, and `formats.json` has
all columns and fields of the version at hand.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from confluent_kafka import Consumer, Producer, TopicPartition

from export.specs import TABLES
from operations.demo.broker import embedded_broker
from sinks.committing.manifest import SCHEMA_VERSION
from tests.support.lake.formats import formats
from tests.support.lake.release_stream import FLAG, FLAG_LATER, Sent, rounds
from tests.support.lake.released import STORED_LAKES, results

COMPACT_S: Final = 60.0
SILENT_S: Final = 5.0


def main(name: str, evidence: str) -> None:
    """Write the directory of the release."""
    with tempfile.TemporaryDirectory() as directory, embedded_broker() as bootstrap:
        home, target = Path(directory), STORED_LAKES / name
        shutil.rmtree(target, ignore_errors=True)
        (home / "flags").mkdir()
        (home / "flags" / "route.yaml").write_text(FLAG)
        variables = {
            "EVIDENCE_BOOTSTRAP_SERVERS": bootstrap,
            "EVIDENCE_LAKE": str(home / "lake"),
            "EVIDENCE_FLAGS": str(home / "flags"),
            "EVIDENCE_WEB_PORT": "0",
            "EVIDENCE_COMPACT_INTERVAL": "0s",
        }
        _run(variables, evidence, "topics", "create", "--partitions", "2")
        for number, messages in enumerate(rounds()):
            if number == 3:
                (home / "flags" / "route.yaml").write_text(FLAG_LATER)
            _publish(bootstrap, messages)
            _run(variables, evidence, "worker", "--stop-at-end")
        _compact(variables | {"EVIDENCE_COMPACT_INTERVAL": "1s"}, evidence, home / "lake")
        shutil.copytree(home / "lake", target / "lake")
        for file in (target / "lake" / "releases").iterdir():  # names the machine and directory of the flag file
            release = json.loads(file.read_text())
            file.write_text(json.dumps(release | {"source": "worker:flags/route.yaml"}))
        _run(variables, evidence, "readout", "route", "--save", str(target / "readout.json"))
        store_tables(target, evidence)
        _run(variables, evidence, "worker", "--stop-at-end", "--close-windows")
        (target / "expected.jsonl").write_text("\n".join(results(home / "lake" / "tables")) + "\n")
        (target / "letters.json").write_text(json.dumps(_letters(bootstrap), indent=1) + "\n")


def store_tables(target: Path, evidence: str) -> None:
    """Export a stored lake to `tables.zip`, with each table's `TableSpec.version`."""
    with tempfile.TemporaryDirectory() as directory:
        lake, tables = shutil.copytree(target / "lake", Path(directory, "lake")), Path(directory, "tables")
        for name in ("parquet", "delta"):
            options = ["--to", str(tables / name), "--format", name]
            _run({"EVIDENCE_LAKE": str(lake)}, evidence, "export", "tables", *options)
        for commit in tables.glob("delta/*/_delta_log/*.json"):  # the first commit names its directory
            commit.write_text(commit.read_text().replace(directory, ""))
        versions = {spec.name: spec.version for spec in TABLES if (tables / "parquet" / spec.name).exists()}
        (tables / "versions.json").write_text(json.dumps(versions))
        shutil.make_archive(str(target / "tables"), "zip", tables)


def _run(variables: dict[str, str], *command: str) -> None:
    subprocess.run(command, env=_environment(variables), check=True)


def _compact(variables: dict[str, str], evidence: str, lake: Path) -> None:
    """Run a worker until it has merged files."""
    before = len([*lake.glob("tables/**/*.parquet")])
    process = subprocess.Popen([evidence, "worker"], env=_environment(variables))
    try:
        deadline, files = time.monotonic() + COMPACT_S, [before]
        while time.monotonic() < deadline and (len(files) < 20 or min(files) == before or len({*files[-10:]}) > 1):
            time.sleep(0.5)
            files.append(len([*lake.glob("tables/**/*.parquet")]))
        process.send_signal(signal.SIGTERM)
        process.wait(30)
    finally:
        process.kill()
    if min(files) == before:
        raise SystemExit("the worker has merged no files")


def _environment(variables: dict[str, str]) -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if name in {"PATH", "HOME", "TMPDIR", "LANG"}}
    return kept | variables


def _publish(bootstrap: str, messages: Iterable[Sent]) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "partitioner": "murmur2_random", "acks": "all"})
    for message in messages:
        producer.produce(message.topic, message.value, message.key, timestamp=message.time_ms)
        producer.flush(30)  # keeps the order


def _letters(bootstrap: str) -> list[dict[str, Any]]:
    """Return a dead letter of each reason."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "releases", "enable.auto.commit": False})
    topics = ("exposures.dlq", "outcomes.dlq", "guardrails.dlq")
    consumer.assign([TopicPartition(topic, partition, 0) for topic in topics for partition in range(2)])
    letters = {}
    while records := consumer.consume(1_000, timeout=SILENT_S):
        for record in records:
            headers = [(name, value.decode()) for name, value in record.headers()]
            letter = {"key": record.key().decode(), "value": record.value().decode(), "headers": headers}
            letters[dict(headers)["evidence.dlq.reason"]] = letter
    consumer.close()
    return [letter for _, letter in sorted(letters.items())]


if __name__ == "__main__":
    _, release, *others = sys.argv
    main(release, *others or [str(Path(sys.executable).with_name("evidence"))])
    if not others:
        described = {"version": SCHEMA_VERSION, **formats()}
        (STORED_LAKES / release / "formats.json").write_text(json.dumps(described, indent=1) + "\n")
