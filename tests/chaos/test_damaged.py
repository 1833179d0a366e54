"""Truncated or changed files of a lake cause an error that names the file, never a wrong fact."""

import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from contracts.errors import LakeError
from operations.audit.audit import audit
from sinks.committing.lineage import Lineage, open_lake, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure, outcome

pytestmark = pytest.mark.slow

SEED = 11
UNITS = [f"u{number}" for number in range(120)]
FLIPS = 2


class Lake:
    """A lake of one partition with closed and open windows; the lab's logs have more records, not read yet."""

    def __init__(self, root: Path) -> None:
        """Fill it in four checkpoints, two of them with a close."""
        self.root = root
        self.lab = Lab()
        storage = LocalStorage(root)
        open_lake(storage, lambda: "lake")
        writer = self.lab.writer(storage)
        for number in range(4):
            for unit in UNITS[number::4]:
                hour = 20 * number + int(unit[1:]) / 12
                self.lab.publish("exposures", exposure(unit, hour))
                self.lab.publish("outcomes", outcome(unit, hour + 1))
            self.lab.publish("guardrails", b"{")
            self.lab.read_all(writer)
            self.lab.checkpoint(writer, close=number % 2 == 1)
        self.lab.publish("outcomes", *(outcome(unit, 61 + int(unit[1:]) / 12) for unit in UNITS[3::4]))

    @property
    def newest(self) -> Manifest:
        manifest = Lineage(LocalStorage(self.root), 0).newest()
        assert manifest is not None
        return manifest

    def needed(self) -> set[str]:
        """Return the files that the next writer has to read."""
        manifest = self.newest
        return {
            "lake.json",
            Lineage(LocalStorage(self.root), 0).name(manifest.seq),
            *manifest.state_file_names(),
            *(f"contracts/{version}.yaml" for version in manifest.contracts),
        }

    def finish(self, root: Path) -> list[dict[str, Any]]:
        """Continue a copy of the lake under a later contract, close all windows, and return the facts."""
        storage = LocalStorage(root)
        read_lake_id(storage)
        lab = Lab(logs=self.lab.logs, contracts=(contract(f"{FLAG}# later\n"),))
        writer = lab.writer(storage)
        lab.read_all(writer)
        lab.checkpoint(writer, close=True, everything=True)
        files = sorted((root / "tables" / "facts").rglob("*.parquet"))
        return sorted((row for file in files for row in pq.read_table(file, partitioning=None).to_pylist()), key=repr)


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Lake:
    return Lake(tmp_path_factory.mktemp("damaged") / "lake")


def damages(data: bytes, rng: random.Random) -> Iterator[bytes]:
    """Yield damaged versions of a file: empty, half of it, without the last byte, and with a flipped bit."""
    yield from (b"", data[: len(data) // 2], data[:-1])
    for _ in range(FLIPS):
        place = rng.randrange(len(data))
        yield data[:place] + bytes([data[place] ^ 1 << rng.randrange(8)]) + data[place + 1 :]


def test_reading_a_damaged_file_raises_an_error_that_names_it(lake: Lake, tmp_path: Path) -> None:
    """Damage in manifests, segments, residue, contracts or lake.json is an error, unless the file is not needed."""
    rng = random.Random(SEED)  # noqa: S311
    shutil.copytree(lake.root, tmp_path / "sound")
    facts = lake.finish(tmp_path / "sound")
    assert len(facts) == len(UNITS)
    needed = lake.needed()
    noticed: set[str] = set()
    for file in sorted(path for path in lake.root.rglob("*") if path.is_file()):
        name = file.relative_to(lake.root).as_posix()
        if name.startswith("tables/"):
            continue
        for number, left in enumerate(damages(file.read_bytes(), rng)):
            copy = tmp_path / f"{len(noticed)}-{number}"
            shutil.copytree(lake.root, copy)
            (copy / name).write_bytes(left)
            try:
                assert lake.finish(copy) == facts, f"{name} made wrong facts"
                assert name not in needed or name == "lake.json", f"damage in {name} was not found"
            except LakeError as error:
                assert name in str(error)  # noqa: PT017  # each damage may do either
                assert name in needed
                noticed.add(name)
            shutil.rmtree(copy)
    assert noticed == needed


@pytest.mark.nightly
def test_the_audit_finds_damaged_tables(lake: Lake, tmp_path: Path) -> None:
    rng = random.Random(SEED)  # noqa: S311
    shutil.copytree(lake.root, tmp_path / "lake")
    storage = LocalStorage(tmp_path / "lake")
    assert audit(storage, None).clean
    for name in [file.name for file in lake.newest.files]:
        file = tmp_path / "lake" / name
        data = file.read_bytes()
        file.write_bytes(rng.choice([*damages(data, rng)]))
        found = audit(storage, None)
        assert not found.clean
        assert name in "\n".join(found.lines())
        file.write_bytes(data)
