"""Computes the rows of `requests` from files of `events_once`, where copies and corrections are already resolved."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.errors import EvidenceError
from contracts.flags import ROUTE_COLUMNS
from contracts.times import format_time
from contracts.wire.columns import TIMESTAMP
from operations.table_export.index.record_hashes import Hashes, SubjectKind
from operations.table_export.rows.request_rules import CallRecords, Reports, RequestRules, Trait, hash_owners
from operations.table_export.specs import REQUESTS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from unit_metrics.kernel.arrays import Floats, hash_rows
from unit_metrics.kernel.call_outcomes import CallOutcomes, OutcomePreference, read_outcome_columns
from unit_metrics.kernel.calls import IS_REQUEST_ID, Attempts, CallMark, read_reported_marks
from unit_metrics.kernel.requests import Ending, RequestMembers, Requests

RECORDS_PER_PASS: Final = 1_000_000
"""More records are read several times, for a share of their units each time."""

_COPIED: Final = (
    *("flag_key", "unit_id", "variation", "user_request_id", "trace_id", "event_id"),
    *(*ROUTE_COLUMNS, "attributes", "segments"),
)
"""The columns that a request has from its final attempt."""

_READ: Final = [
    *_COPIED,
    *("kind", "event", "event_time", "values", "fallback_used", "failed", "cancelled", "contract_version", "offset"),
]
_REPEATED: Final = ["flag_key", "variation", "kind", "event", "contract_version", *ROUTE_COLUMNS]
_MAX_TOKENS: Final = 2**62


class UnreadableHour(EvidenceError):
    """A file of `events_once` is damaged, although its size and its digest are right."""

    def __init__(self, hour: int) -> None:
        super().__init__(f"cannot read the file of events_once for {format_time(hour * HOUR)}; delete it")
        self.hour = hour


@dataclass
class _Outcomes(CallOutcomes):
    input_tokens: Floats
    output_tokens: Floats


@dataclass(frozen=True)
class RequestReader:
    """Assembles requests. `read_hour` returns the content of an hour's file of `events_once`, or None."""

    read_hour: Callable[[int], bytes | None]
    rules: Mapping[str, RequestRules]
    overused: Hashes
    """The subjects of request IDs and traces whose attempts belong together only within an hour."""

    def read(self, hours: Collection[int], context: Collection[int], records: int) -> Iterator[pa.RecordBatch]:
        """Yield the requests that began in some hours, which have this many records.

        `context` must have all other hours with events that can change these requests. Raises UnreadableHour.
        """
        passes = records // RECORDS_PER_PASS + 1
        for number in range(passes):
            pieces = [*self._read_calls(hours, partial(_is_in_share, number, passes))]
            if not any(len(exposures) for exposures, _, _ in pieces):
                continue

            active = np.unique(np.concatenate([attempts.unit for _, attempts, _ in pieces]))
            others = sorted({*context} - {*hours})
            pieces += self._read_calls(others, partial(np.isin, test_elements=active))
            rows = self._assemble(*zip(*pieces, strict=True))
            yield from rows.filter(np.isin(to_microseconds(rows["requested_at"]) // HOUR, [*hours])).to_batches()

    def _read_calls(
        self, hours: Collection[int], is_wanted: Callable[[Integers], Booleans]
    ) -> Iterator[tuple[pa.Table, Attempts, _Outcomes]]:
        """Yield the calls of some owners, a row group at a time. Their `unit` is the hash of the owner."""
        for hour in hours:
            yield from map(self._convert, self._read_rows(hour, is_wanted))

    def _read_rows(self, hour: int, is_wanted: Callable[[Integers], Booleans]) -> Iterator[pa.Table]:
        try:
            content = self.read_hour(hour)
            if not content:
                return
            file = pq.ParquetFile(pa.BufferReader(content), read_dictionary=_REPEATED)
            for group in range(file.num_row_groups):
                owners = file.read_row_group(group, ["flag_key", "unit_id", "variation"], use_threads=False)
                if len(owners) and (is_kept := is_wanted(hash_owners(owners))).any():
                    rows = file.read_row_group(group, _READ, use_threads=False).filter(is_kept)
                    yield rows.combine_chunks()
        except (OSError, pa.ArrowInvalid) as error:
            raise UnreadableHour(hour) from error

    def _convert(self, rows: pa.Table) -> tuple[pa.Table, Attempts, _Outcomes]:
        """Return the exposures that are attempts, these attempts, and the call outcomes."""
        calls = CallRecords(rows)
        traits = calls.traits()
        time = to_microseconds(rows["event_time"])
        events: dict[str, Any] = {"time": time, "unit": calls.owner, "variation": np.zeros(len(rows), np.int64)}

        is_overused = np.isin(SubjectKind.REQUEST.subjects(calls.owner, calls.request_key), self.overused)
        key_of_hour = hash_rows(calls.request_key, time // HOUR) & ~IS_REQUEST_ID | calls.request_key & IS_REQUEST_ID
        attempts = Attempts(
            **events,
            arrival=time,
            call_id=calls.call_id,
            request_key=np.where(is_overused, key_of_hour, calls.request_key),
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

        exposures = rows.select([*_COPIED, "contract_version"]).filter(is_attempt)
        return exposures, attempts.at(is_attempt), _Outcomes(**events, **columns).at(calls.reports > 0)

    def _is_attempt(self, *fields: object) -> bool:
        trait = Trait._make(fields)
        return trait.contract_version in self.rules and not self.rules[trait.contract_version].is_evaluation(trait)

    def _sources(self, *fields: object) -> int:
        trait = Trait._make(fields)
        rules = self.rules.get(trait.contract_version)
        return rules.sources.get(trait.event, 0) if rules else 0

    def _assemble(
        self, tables: tuple[pa.Table, ...], all_attempts: tuple[Attempts, ...], all_outcomes: tuple[_Outcomes, ...]
    ) -> pa.Table:
        exposures = pa.concat_tables(tables).unify_dictionaries().combine_chunks()
        attempts, outcomes = Attempts.followed_by(*all_attempts), _Outcomes.followed_by(*all_outcomes)
        _, units = np.unique(np.concatenate([attempts.unit, outcomes.unit]), return_inverse=True)
        attempts.unit, outcomes.unit = np.split(units, [len(attempts)])

        attempt = outcomes.find_attempts(attempts)
        outcomes, attempt = outcomes.at(attempt >= 0), attempt[attempt >= 0]
        requests, request_of_attempt = Requests.of_paired(attempts, outcomes, attempt)
        by_attempt = RequestMembers(request_of_attempt, len(requests.attempts))
        by_outcome = RequestMembers(request_of_attempt[attempt], len(requests.attempts))

        version, variation, model, *route = (
            DictionaryColumn.encode(exposures[name]) for name in ("contract_version", "variation", *ROUTE_COLUMNS)
        )
        rules = DictionaryColumn(version.codes, [self.rules[name] for name in version.values])
        has_drifted = rules.zip_with(variation, model, *route).where(RequestRules.has_drifted)
        final = rules.zip_with(variation, model).take(requests.last_attempt)

        copied = exposures.take(requests.last_attempt)
        columns = {name: copied[name] for name in _COPIED} | {
            "experiment_key": final.map_to_strings(lambda rules, *_: rules.experiment_key),
            "requested_at": pa.array(requests.first_start, TIMESTAMP),
            "planned_model": final.map_to_strings(RequestRules.planned_model),
            "model": final.map_to_strings(RequestRules.model_name),
            "ending": pa.array([ending.name.lower() for ending in Ending]).take(requests.ending),
            "failed": requests.failed,
            "cancelled": requests.cancelled,
            "fallback_used": by_attempt.any(CallMark.FALLBACK_USED.is_in(attempts.marks)),
            "route_drift": by_attempt.any(has_drifted & ~CallMark.INCIDENT.is_in(attempts.marks)),
            "attempts": requests.attempts,
            "latency_ms": pa.array(requests.latency, from_pandas=True),  # NaN becomes null
            "cost": pa.array(requests.cost, from_pandas=True),
            "input_tokens": _sum_tokens(by_outcome, outcomes.input_tokens),
            "output_tokens": _sum_tokens(by_outcome, outcomes.output_tokens),
        }
        return pa.table(columns).select(REQUESTS.schema.names)


def _is_in_share(number: int, shares: int, owners: Integers) -> Booleans:
    return np.asarray((owners >> 32) % shares == number)


def _sum_tokens(by_outcome: RequestMembers, tokens: Floats) -> pa.Array:
    sums = by_outcome.sum(tokens, where=~np.isnan(tokens))
    is_known = np.abs(sums) < _MAX_TOKENS
    return pa.array(np.where(is_known, sums, 0).round().astype(np.int64), mask=~is_known)
