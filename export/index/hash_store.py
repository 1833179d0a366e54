"""Keeps the hashes of recent records in the temporary directory."""

import shutil
import weakref
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import numpy as np

from export.index.record_hashes import HOURS_PER_DAY, Records
from sinks.formats.arrays import Booleans, Integers, is_run_start
from sinks.storage.temporary import process_directory, translate_temporary_file_errors
from unit_metrics.kernel.arrays import NEVER


class _Stored(NamedTuple):
    """The hashes of a file of the lake, in order of hour."""

    ranges: dict[int, range]
    """The positions of each hour's records."""
    paths: dict[int | None, Path]
    """A file of subjects and units per day. The file under None has all content hashes and row numbers."""


class HashStore:
    """Keeps hashes between rounds: 8 bytes per record, and 36 more for the subjects of recent days.

    Files of the lake never change, so a file's name identifies its hashes. For a segment, only open events are stored.
    """

    def __init__(self) -> None:
        self._directory = process_directory() / f"hashes-{uuid4().hex}"
        self._files: dict[str, _Stored] = {}
        weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)

    def add(self, name: str, records: Records, since_day: int, is_open: Booleans | None) -> None:
        """Store a file's hashes, with subjects only from `since_day` on. `is_open` marks a segment's open rows."""
        rows = np.arange(len(records.hour)) if is_open is None else np.flatnonzero(is_open)
        order = np.argsort(records.hour, kind="stable")
        self._write(name, Records._make(column.take(order, axis=0) for column in records), rows[order], since_day)

    def read(self, name: str, hours: Collection[int]) -> Records | None:
        """Return a file's records in the given hours; None if any of these records is not stored."""
        with suppress(KeyError, OSError, ValueError, EOFError):  # some systems clean TMPDIR
            return Records.concatenate(self._read_hours(self._files[name], hours))
        return None

    def narrow(self, name: str, is_open: Booleans) -> Records | None:
        """Drop the events of a segment that a close has decided, and return the rest; None if any is not stored.

        Records from days whose subjects were trimmed are returned without subjects.
        """
        with suppress(KeyError, OSError, ValueError, EOFError):
            stored = self._files[name]
            content, rows = np.load(stored.paths[None])
            is_kept = is_open[rows]
            if is_kept.sum() < is_open.sum():  # as beside a damaged table file
                return None

            hour = np.repeat(np.array([*stored.ranges], np.uint32), [*map(len, stored.ranges.values())])
            since_day = min((day for day in stored.paths if day is not None), default=NEVER)
            is_early = hour < since_day * HOURS_PER_DAY
            early = Records.without_subjects(hour[is_early], content[is_early])
            recent = self._read_hours(stored, [hour for hour in stored.ranges if hour >= since_day * HOURS_PER_DAY])
            records = Records.concatenate([early, *recent]).at(is_kept)
            if not is_kept.all():
                self._write(name, records, rows[is_kept], since_day)
            return records
        return None

    def trim(self, since_days: Mapping[str, int | None]) -> None:
        """Delete each file's subjects from before its given day. If that day is None, delete all its hashes."""
        for name in since_days.keys() & self._files.keys():
            paths, since_day = self._files[name].paths, since_days[name]
            for day in [*paths]:
                if since_day is None or (day is not None and day < since_day):
                    paths.pop(day).unlink(missing_ok=True)
            if not paths:
                del self._files[name]

    def __iter__(self) -> Iterator[str]:
        """Yield the names of the files that have hashes."""
        return iter([*self._files])

    def _write(self, name: str, records: Records, rows: Integers, since_day: int) -> None:
        """Store records that are in order of hour."""
        self.trim({name: None})
        arrays: dict[int | None, np.ndarray] = {None: np.stack([records.content, rows.astype(np.uint32)])}
        for day, (start, end) in _runs(records.hour // HOURS_PER_DAY).items():
            if day >= since_day:
                arrays[day] = np.column_stack([records.subjects[start:end].view(np.uint32), records.unit[start:end]])

        paths = {day: self._directory / f"{uuid4().hex}.npy" for day in arrays}
        with translate_temporary_file_errors():
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            for path, array in zip(paths.values(), arrays.values(), strict=True):
                np.save(path, array)
        self._files[name] = _Stored({hour: range(*run) for hour, run in _runs(records.hour).items()}, paths)

    def _read_hours(self, stored: _Stored, hours: Collection[int]) -> Iterator[Records]:
        """Yield the records of each hour. The files are mapped, so that other hours are not read."""
        wanted = [hour for hour in stored.ranges if hour in hours]
        days = {hour // HOURS_PER_DAY for hour in wanted}
        arrays = {day: np.asarray(np.load(stored.paths[day], mmap_mode="r")) for day in (None, *days)}
        day_starts = {hour // HOURS_PER_DAY: positions.start for hour, positions in reversed(stored.ranges.items())}
        for hour in wanted:
            positions, day = stored.ranges[hour], hour // HOURS_PER_DAY
            of_hour = arrays[day][positions.start - day_starts[day] :][: len(positions)]
            yield Records(
                hour=np.full(len(positions), hour, np.uint32),
                content=arrays[None][0, positions.start : positions.stop],
                subjects=of_hour[:, :-1].view(np.uint64),
                unit=of_hour[:, -1],
            )


def _runs(numbers: np.ndarray) -> dict[int, tuple[int, int]]:
    """Return the start and end position of each distinct value in a sorted array."""
    starts = np.flatnonzero(is_run_start(numbers)).tolist()
    return {int(numbers[start]): (start, end) for start, end in zip(starts, [*starts[1:], len(numbers)], strict=False)}
