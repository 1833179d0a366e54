"""Remembers what an export of calls has read and written, so that the next export computes only the later days.

For example, new events of 20 June arrive. One of them is a rating of a call of 17 June. The next export then computes
the calls from 17 June on, and writes the files of 17 and 20 June.
"""

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from importlib.metadata import version
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.times import to_datetime
from sinks.snapshot import LakeSnapshot
from sinks.storage.temporary import translate_temporary_file_errors
from sinks.time_selection import event_times_of
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views.calls import FIRST_DAY, CallFiles, DayOfCalls, OutcomeValue

_EVENT_TABLES: Final = frozenset({"events", "unjoined", "unit_events"})


class ExportedCalls(Struct, frozen=True):
    """What an export of a flag's calls consists of. It names no unit."""

    definition: str = ""
    """A digest of the software's version, and of the fields of the flag file that define the rows."""
    sources: Mapping[date, str] = {}
    """For each day, a digest of the names of the lake's files whose events begin on that day."""
    values: Sequence[OutcomeValue] = ()
    days: Mapping[date, DayOfCalls] = {}
    earliest_calls: Mapping[date, date] = {}
    """For each day with outcomes, the day of the earliest call that one of them belongs to."""

    def without(self, lost: Sequence[date]) -> "ExportedCalls":
        """Return the state after the files of some days were deleted, so that these days are computed again."""
        days = {day: calls for day, calls in self.days.items() if day not in lost}
        return replace(self, days=days, sources={**self.sources, **dict.fromkeys(lost, "")})

    def has_same_content(self, other: "ExportedCalls") -> bool:
        return (self.definition, self.values, self.days) == (other.definition, other.values, other.days)

    def changed_days(self, before: "ExportedCalls") -> list[date]:
        """Return the days whose rows or columns differ from those of an earlier export."""
        if self.definition != before.definition or {*self.values} != {*before.values}:
            return sorted(self.days)
        return sorted(day for day, calls in self.days.items() if calls != before.days.get(day))


def update_calls(
    reader: SnapshotReader, contract: Contract, before: ExportedCalls, scratch: Path
) -> tuple[ExportedCalls, CallFiles | None]:
    """Return the new state of an export, and calls that include its `changed_days`; None if the lake has no news."""
    definition = _digest([version("evidence-pipeline"), contract.all_metrics, contract.call_event, contract.window])
    sources = _digest_sources(reader.flag.snapshot)
    changed = [day for day in {*sources, *before.sources} if sources.get(day) != before.sources.get(day)]
    if definition != before.definition:
        changed = [FIRST_DAY]
    if not changed:
        return before, None

    def compute(since: date) -> CallFiles:
        with translate_temporary_file_errors():
            directory = Path(mkdtemp(dir=scratch))
        has_kept_days = any(day < since for day in before.days)
        return CallFiles(reader, contract, directory, since, before.values if has_kept_days else ())

    # An outcome may leave the call that it had, or belong to an earlier call than any outcome before.
    calls = compute(_first_affected_day(min(changed), before.earliest_calls))
    since = _first_affected_day(min(changed), calls.earliest_calls)
    if {*calls.values} != {*before.values} or calls.has_row_versions:
        since = FIRST_DAY
    if since < calls.since:
        calls = compute(since)

    kept_days = {day: of_day for day, of_day in before.days.items() if day < calls.since}
    kept_earliest_calls = {day: first for day, first in before.earliest_calls.items() if day < calls.since}
    after = ExportedCalls(
        definition=definition,
        sources=sources,
        values=calls.values,
        days=kept_days | calls.days,
        earliest_calls=kept_earliest_calls | calls.earliest_calls,
    )
    return after, calls


def _first_affected_day(changed: date, earliest_calls: Mapping[date, date]) -> date:
    """Return the first day whose calls depend on the events from a day on. A request may begin a day earlier."""
    call_days = [first for day, first in earliest_calls.items() if day >= changed]
    first_day = min([changed - timedelta(days=1), *call_days])
    return max(first_day, FIRST_DAY)


def _digest_sources(snapshot: LakeSnapshot) -> dict[date, str]:
    """Return `ExportedCalls.sources`. Files never change, so other rows mean other names."""
    names = defaultdict[date, list[str]](list)
    for file in snapshot.files:
        if file.table in _EVENT_TABLES:
            first, _ = event_times_of(file, snapshot.fact_window)
            if file.table == "events":  # an early outcome belongs to a call of the file's own day
                first += ALLOWED_EARLINESS
            names[to_datetime(first).date()].append(file.name)
    for _, segment in snapshot.segments:
        names[to_datetime(segment.min_event_time).date()].append(segment.name)
    return {day: _digest(sorted(of_day)) for day, of_day in names.items()}


def _digest(parts: Sequence[object]) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
