"""Decides for each dead letter whether its record is published again, and if not, why.

A record is sent only if the worker would accept it now and a window can still take it. So no record counts twice, and
none becomes the same dead letter again. `decisions.sql` has the rules.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import duckdb
import pyarrow as pa

from contracts.columns import KINDS, TIMESTAMP
from contracts.dead_letters import ORIGIN_HEADER, REPLAY_COUNT_HEADER, REPLAYED_HEADER, TIMESTAMP_HEADER, DeadLetter
from contracts.flags import ALLOWED_EARLINESS, ContractBook
from contracts.placement import murmur2_partition
from contracts.records import Header, Record
from contracts.times import LATEST, format_time
from operations.dead_letters.corrections import UNCHANGED, Correction
from pipeline.decode.decoder import Decoder
from pipeline.settings import Settings
from sinks.committing.lineage import newest_manifests, read_lake
from sinks.committing.manifest import Horizon
from sinks.storage import open_storage
from sinks.views import reading

if TYPE_CHECKING:
    from contracts.columns import Kind

Code = Literal["send", "sent", "joined", "undecided", "truncated", "clock", "refused", "late"]

MEANINGS: Final[Mapping[Code, str]] = {
    "send": "valid now",
    "sent": "sent by an earlier replay",
    "joined": "in a fact already",
    "undecided": "not decided by the lake yet; run this again after the next checkpoint",
    "truncated": "only part of its value was kept; its service has to publish it again",
    "clock": "has the time of a wrong clock; correct it",
    "refused": "would be refused again",
    "late": "would be late, since its window is closed",
}

DONE: Final[frozenset[Code]] = frozenset({"send", "sent", "joined"})
"""Decisions that leave nothing to fix."""

_NEARLY: Final = 2  # minutes between an event and its publication

_RULES: Final = Path(__file__).with_name("decisions.sql").read_text(encoding="utf-8")
_VALID: Final = pa.schema(
    [
        ("number", pa.int64()),
        ("partition", pa.int32()),
        ("kind", pa.string()),
        ("flag_key", pa.string()),
        ("unit_id", pa.string()),
        ("variation", pa.string()),
        ("event_time", TIMESTAMP),
    ]
)
_HORIZONS: Final = pa.schema(
    [
        ("flag_key", pa.string()),
        ("partition", pa.int32()),
        ("late_through", TIMESTAMP),
        ("earliness", pa.duration("us")),
    ]
)


class ReplayDecision(NamedTuple):
    """What happens to a letter, and why."""

    code: Code
    problem: str = ""
    """Why its record would be refused again."""
    partition: int = -1
    """Where its record belongs, if it is valid."""


class ReplayJudge:
    """Decides about dead letters by the flag files in force and by what the lake has closed."""

    def __init__(
        self, settings: Settings, contracts: ContractBook, partitions: int, correction: Correction = UNCHANGED
    ) -> None:
        """Read the lake's manifests; LakeError if there is no lake. `partitions` is the number of each topic.

        The letters have `correction` already.
        """
        self._correction = correction
        self._lake = settings.lake
        self._kinds: Mapping[str, Kind] = dict(zip(settings.topics, KINDS, strict=True))
        self._partitions = partitions
        self._decoder = Decoder(contracts, settings.max_value_bytes, LATEST)
        self._max_future = settings.max_future
        self._horizons = _horizons(settings, contracts)

    def decide(self, letters: Sequence[DeadLetter], sent: AbstractSet[str], now: int) -> list[ReplayDecision]:
        """Return the decision on each letter; `sent` has the origins that earlier replays sent, `now` is in µs."""
        valid, problems = self._decoded(letters, now)
        columns = {
            "number": range(len(letters)),
            "topic": [letter.topic for letter in letters],
            "partition": [letter.partition for letter in letters],
            "offset": [letter.offset for letter in letters],
            "sent": [letter.origin in sent for letter in letters],
            "truncated": [letter.cut is not None for letter in letters],
            "corrected": [bool(self._correction)] * len(letters),
        }

        def ask(connection: duckdb.DuckDBPyConnection) -> list[tuple[Code, int, int]]:
            for name, table in {"letters": pa.table(columns), "valid": valid, "horizons": self._horizons}.items():
                connection.register(name, table)
            rows: list[tuple[Code, int, int]] = connection.execute(_RULES).fetchall()
            return rows

        decisions = []
        with reading(self._lake, ask) as found:
            for number, (letter, (code, partition, time)) in enumerate(zip(letters, found, strict=True)):
                # A time that was too far in the future is still wrong when it has passed.
                was_ahead = letter.reason == "future_timestamp" and self._correction.shift is None
                if code == "send" and (was_ahead or time - now > self._max_future):
                    decisions.append(ReplayDecision("clock", _shift(time - letter.timestamp_us)))
                else:
                    decisions.append(ReplayDecision(code, problems[number] if code == "refused" else "", partition))
        return decisions

    def _decoded(self, letters: Sequence[DeadLetter], now: int) -> tuple[pa.Table, Mapping[int, str]]:
        """Return the events that the worker would accept now, and what is wrong with the other letters, by number."""
        events, problems = [_VALID.empty_table()], dict[int, str]()
        for topic, kind in self._kinds.items():
            records = [
                Record(number, now // 1_000, 0, letter.key, letter.value, replay_headers(letter))
                for number, letter in enumerate(letters)
                if letter.topic == topic
            ]
            decoded = self._decoder.decode(kind, topic, records, now)
            problems |= {refusal.record.offset: f"{refusal.reason}: {refusal.message}" for refusal in decoded.refused}
            for valid in (decoded.events, decoded.unit_events):
                places = murmur2_partition(valid["unit_id"], self._partitions)
                columns = [valid["offset"], pa.array(places), *(valid[name] for name in _VALID.names[2:])]
                events.append(pa.table(columns, _VALID.names).cast(_VALID))
        return pa.concat_tables(events), problems


def replay_headers(letter: DeadLetter) -> list[Header]:
    """Return the headers for publishing the record again: its own, its event time, and the place of the original."""
    own = [header for header in letter.original_headers if header[0] != ORIGIN_HEADER]
    if not any(name == TIMESTAMP_HEADER for name, _ in own):
        own.append((TIMESTAMP_HEADER, format_time(letter.timestamp_us).encode()))
    return [
        *own,
        (REPLAY_COUNT_HEADER, str(letter.replay_count + 1).encode()),
        (REPLAYED_HEADER, letter.origin.encode()),
    ]


def _shift(ahead: int) -> str:
    """Return the option for a clock that is about so far ahead, in µs; most are off by whole hours."""
    minutes = max(1, round(ahead / 60_000_000))
    hours = round(minutes / 60)
    return f"--shift -{hours}h" if hours and abs(minutes - 60 * hours) <= _NEARLY else f"--shift -{minutes}m"


def _horizons(settings: Settings, contracts: ContractBook) -> pa.Table:
    """Return for each flag and partition up to which time new events are late, by the rule of the close."""
    storage = open_storage(settings.lake)
    read_lake(storage)
    rows = []
    for manifest in newest_manifests(storage):
        for flag_key, contract in contracts.flags.items():
            horizon = manifest.horizons.get(flag_key, Horizon(longest_window=0))
            longest = max(contract.window_us, horizon.longest_window)
            closed = (manifest.closed_through or 0) - longest - settings.allowed_lateness - ALLOWED_EARLINESS
            late_through = max(horizon.decided_through, closed)
            rows.append((flag_key, manifest.partition, late_through, ALLOWED_EARLINESS))
    return pa.Table.from_pylist([dict(zip(_HORIZONS.names, row, strict=True)) for row in rows], _HORIZONS)
