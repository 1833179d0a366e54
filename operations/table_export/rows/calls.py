"""Reads calls from files of `events_once`, where copies and corrections are already resolved."""

import pickle
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.errors import EvidenceError
from contracts.flags import ROUTE_COLUMNS
from contracts.times import format_time
from operations.table_export.rows.request_rules import CallRecords, Reports, RequestRules, Trait, hash_owners
from sinks.formats.arrays import Booleans, Integers, to_microseconds
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.kernel.arrays import Floats, hash_rows
from unit_metrics.kernel.call_outcomes import CallOutcomes, OutcomePreference, read_outcome_columns
from unit_metrics.kernel.calls import IS_REQUEST_ID, Attempts, read_reported_marks

RECORDS_PER_SHARE: Final = 1_000_000
"""More records are divided by their units, and wait in temporary files. Each record is read only once."""

COPIED: Final = (
    *("flag_key", "unit_id", "variation", "user_request_id", "trace_id", "event_id"),
    *(*ROUTE_COLUMNS, "attributes", "segments"),
)
"""The columns that a request has from its final attempt."""

_READ: Final = [
    *COPIED,
    *("kind", "event", "event_time", "values", "fallback_used", "failed", "cancelled", "contract_version", "offset"),
]
_OWNER: Final = ["flag_key", "unit_id", "variation"]
_REPEATED: Final = ["flag_key", "variation", "kind", "event", "contract_version", *ROUTE_COLUMNS]


class UnreadableHour(EvidenceError):
    """A file of `events_once` is damaged, although its size and its digest are right."""

    def __init__(self, hour: int) -> None:
        super().__init__(f"cannot read the file of events_once for {format_time(hour * HOUR)}; delete it")
        self.hour = hour


@dataclass
class Outcomes(CallOutcomes):
    """Call outcomes, with their tokens."""

    input_tokens: Floats
    output_tokens: Floats


class _Piece(NamedTuple):
    """The calls of a row group. Their `unit` is the hash of their owner."""

    exposures: pa.Table
    attempts: Attempts
    outcomes: Outcomes

    def share(self, number: int, shares: int) -> Self:
        has_attempt, has_outcome = ((rows.unit >> 32) % shares == number for rows in (self.attempts, self.outcomes))
        return type(self)(
            self.exposures.filter(has_attempt), self.attempts.at(has_attempt), self.outcomes.at(has_outcome)
        )


@dataclass(frozen=True)
class Calls:
    """All attempts and call outcomes that some owners have in some hours. There is at least one attempt."""

    exposures: pa.Table
    """For each attempt, the columns `COPIED`, and `contract_version`."""
    attempts: Attempts
    outcomes: Outcomes
    rules: Mapping[str, RequestRules]
    """The rules of each version of a flag file."""

    @classmethod
    def of(cls, pieces: Sequence[_Piece], rules: Mapping[str, RequestRules]) -> Self:
        exposures = pa.concat_tables(piece.exposures for piece in pieces).unify_dictionaries().combine_chunks()
        attempts = Attempts.followed_by(*(piece.attempts for piece in pieces))
        outcomes = Outcomes.followed_by(*(piece.outcomes for piece in pieces))
        _, units = np.unique(np.concatenate([attempts.unit, outcomes.unit]), return_inverse=True)
        attempts.unit, outcomes.unit = np.split(units, [len(attempts)])
        return cls(exposures, attempts, outcomes, rules)


@dataclass(frozen=True)
class CallReader:
    """`read_hour` returns the content of an hour's file of `events_once`, or None."""

    read_hour: Callable[[int], bytes | None]
    rules: Mapping[str, RequestRules]
    is_overused: Callable[[CallRecords], Booleans]
    """Says which events have a request ID or trace whose attempts belong together only within an hour."""

    def read(self, hours: Collection[int], context: Collection[int], records: int, scratch: Path) -> Iterator[Calls]:
        """Read the calls of some hours, which have this many records, and return them a share of the owners at a time.

        Owners with an attempt in these hours also get their calls of the hours in `context`. All files are read
        before it returns. Raises UnreadableHour.
        """
        shares = records // RECORDS_PER_SHARE + 1
        paths: list[list[Path]] = [[] for _ in range(shares)]
        for number, piece in enumerate(self._read_pieces(hours, sorted({*context} - {*hours}))):
            for share, of_share in enumerate(paths):
                of_share.append(scratch / f"calls-{share}-{number}")
                with translate_temporary_file_errors():
                    of_share[-1].write_bytes(pickle.dumps(piece.share(share, shares), pickle.HIGHEST_PROTOCOL))
        return self._load(paths)

    def _load(self, paths: Iterable[Iterable[Path]]) -> Iterator[Calls]:
        for of_share in paths:
            pieces = [pickle.loads(path.read_bytes()) for path in of_share]  # noqa: S301 - this process wrote them
            if any(len(piece.attempts) for piece in pieces):
                calls = Calls.of(pieces, self.rules)
                del pieces
                yield calls

    def _read_pieces(self, hours: Iterable[int], others: Sequence[int]) -> Iterator[_Piece]:
        owners = [np.empty(0, np.int64)]
        for hour in hours:
            for piece in map(self._convert, self._read_rows(hour, None)):
                owners.append(piece.attempts.unit)
                yield piece

        active = np.unique(np.concatenate(owners)) if others else owners[0]
        for hour in others if len(active) else ():
            yield from map(self._convert, self._read_rows(hour, active))

    def _read_rows(self, hour: int, owners: Integers | None) -> Iterator[pa.Table]:
        """Yield an hour's events, a row group at a time; only those of some sorted `owners`, if given."""
        try:
            content = self.read_hour(hour)
            if not content:
                return
            file = pq.ParquetFile(pa.BufferReader(content), read_dictionary=_REPEATED)
            for group in range(file.num_row_groups):
                is_kept = np.ones(file.metadata.row_group(group).num_rows, bool)
                if owners is not None:
                    found = hash_owners(file.read_row_group(group, _OWNER, use_threads=False))
                    is_kept = owners.take(owners.searchsorted(found), mode="clip") == found
                if is_kept.any():
                    rows = file.read_row_group(group, _READ, use_threads=False)
                    yield (rows if is_kept.all() else rows.filter(is_kept)).combine_chunks()
        except (OSError, pa.ArrowInvalid) as error:
            raise UnreadableHour(hour) from error

    def _convert(self, rows: pa.Table) -> _Piece:
        """Return the exposures that are attempts, these attempts, and the call outcomes."""
        calls = CallRecords(rows)
        traits = calls.traits()
        time = to_microseconds(rows["event_time"])
        events: dict[str, Any] = {"time": time, "unit": calls.owner, "variation": np.zeros(len(rows), np.int64)}

        key_of_hour = hash_rows(calls.request_key, time // HOUR) & ~IS_REQUEST_ID | calls.request_key & IS_REQUEST_ID
        attempts = Attempts(
            **events,
            arrival=time,
            call_id=calls.call_id,
            request_key=np.where(self.is_overused(calls), key_of_hour, calls.request_key),
            marks=read_reported_marks(rows),
            checksum=rows["offset"].to_numpy(),
        )
        is_attempt = calls.is_exposure & traits.where(self._is_attempt)

        # The rules have chosen each value's source, so all outcomes get one preference.
        counts = calls.reports & traits.map_to_integers(self._sources)
        columns = read_outcome_columns(
            calls.events, dict.fromkeys(calls.events.names.values, OutcomePreference.CALL_EVENT)
        )
        columns["faults"] *= counts & Reports.FAULTS > 0
        numbers = {
            "latency": (Reports.LATENCY, columns["latency"]),
            "cost": (Reports.COST, columns["cost"]),
            "input_tokens": (Reports.INPUT_TOKENS, calls.events.numbers("inputTokens")),
            "output_tokens": (Reports.OUTPUT_TOKENS, calls.events.numbers("outputTokens")),
        }
        columns |= {name: np.where(counts & report > 0, values, np.nan) for name, (report, values) in numbers.items()}

        exposures = rows.select([*COPIED, "contract_version"]).filter(is_attempt)
        return _Piece(exposures, attempts.at(is_attempt), Outcomes(**events, **columns).at(calls.reports > 0))

    def _is_attempt(self, *fields: object) -> bool:
        trait = Trait._make(fields)
        return trait.contract_version in self.rules and not self.rules[trait.contract_version].is_evaluation(trait)

    def _sources(self, *fields: object) -> int:
        trait = Trait._make(fields)
        rules = self.rules.get(trait.contract_version)
        return rules.sources.get(trait.event, 0) if rules else 0
