"""Reads calls from files of `events_once`, where copies and corrections are already resolved."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.durations import HOUR
from contracts.errors import EvidenceError
from contracts.events import UNASSIGNED_EVENT
from contracts.flags import ROUTE_COLUMNS
from contracts.metrics.request_fields import ABANDONED_FIELD
from contracts.wire.markers import VERSION_MARKER
from export.rows.call_rows import TEXTS
from export.rows.calls import CallPiece, Outcomes
from export.rows.request_rows import COPIED
from export.rows.request_rules import NO_FLAG, NUMBERS, CallRecords, Reports, RequestRules, Trait
from export.rows.shares import Shares
from export.rows.unassigned import UnitAliases, with_exposure_columns
from export.specs import EVENTS
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_in_sorted, to_microseconds
from sinks.formats.parquet import ROW_GROUP_ROWS, coalesce_tables
from unit_metrics.kernel.arrays import NEVER, hash_rows, hash_texts, is_set
from unit_metrics.kernel.bills import pack_tokens
from unit_metrics.kernel.call_outcomes import OutcomePreference, durations, read_outcome_columns
from unit_metrics.kernel.calls import (
    NO_KEY,
    Attempts,
    Codes,
    encode_models,
    keys_of_parts,
    mark_other_models,
    read_marks,
)
from unit_metrics.kernel.duplicates import rank_versions
from unit_metrics.kernel.event_readings import known_costs
from unit_metrics.kernel.event_rows import ANY_VARIATION

_OF_ATTEMPTS: Final = [*dict.fromkeys([*COPIED, *TEXTS])]
EVENT_COLUMNS: Final = [
    *_OF_ATTEMPTS,
    *("kind", "event", "event_time", "values", "listed_calls", "fallback_used", "failed", "cancelled", "offset"),
]
_REPEATED: Final = ["flag_key", "variation", "kind", "event", "contract_version", *ROUTE_COLUMNS]
_MAX_COMBINED_BYTES: Final = 4 * 2**20
_UNASSIGNED: Final = 0
"""The variation of a request without one."""


class UnreadableFile(EvidenceError):
    """A file of `events_once` is damaged, although its size and its digest are right."""

    def __init__(self, key: str) -> None:
        super().__init__(f"cannot read the file {key} of events_once; delete it")
        self.key = key


@dataclass(frozen=True)
class CallReader:
    """`read_file` returns the content of a file of `events_once`, given its key."""

    read_file: Callable[[str], bytes]
    rules: Mapping[str, RequestRules]
    find_overused: Callable[[CallRecords], tuple[Booleans, Booleans]] | None = None
    """Says which events' `request_key`, and which events' `named_request`, is in too many hours to link them."""
    further_columns: Sequence[str] = ()
    """Columns of outcomes to keep beside their texts."""

    def read(self, keys: Collection[str], context: Collection[str], records: int, scratch: Path) -> Shares[CallPiece]:
        """Read the calls of some files, which have this many records, and divide them by their units.

        Units with a call in these files also get their calls of the files in `context`. Raises UnreadableFile.
        """
        shares = Shares[CallPiece](scratch / "calls", CallPiece.share, records)
        for piece in self._read_pieces(sorted(keys), sorted({*context} - {*keys})):
            shares.add(piece, len(piece.attempts) + len(piece.outcomes), piece.reports["listed_calls"])
        return shares

    def _read_pieces(self, keys: Sequence[str], others: Sequence[str]) -> Iterator[CallPiece]:
        aliases = self._find_aliases([*keys, *others])
        convert = partial(self._convert, aliases)
        units = [np.empty(0, np.int64)]
        for piece in map(convert, self._read_files(keys, EVENT_COLUMNS)):
            units += [piece.attempts.unit, piece.outcomes.unit]
            yield piece

        active = np.unique(np.concatenate(units)) if others else units[0]
        if not len(active):
            return
        active = np.union1d(active, aliases.anonymous[np.isin(aliases.named, active)])
        yield from map(convert, self._read_files(others, EVENT_COLUMNS, active))

    def _find_aliases(self, keys: Iterable[str]) -> UnitAliases:
        flagless = self.rules[NO_FLAG]
        may_have_any = flagless.has_bills and UNASSIGNED_EVENT in flagless.sources
        columns = ["flag_key", "event", "unit_id", "user_request_id"]
        return UnitAliases.of(self._read_files(keys if may_have_any else (), columns), flagless.sources)

    def _read_files(self, keys: Iterable[str], columns: list[str], units: Integers | None = None) -> Iterator[pa.Table]:
        """Like `_read_rows`, but combine small files, since converting a table takes milliseconds at any size."""
        pieces = (rows for key in keys for rows in self._read_rows(key, columns, units))
        for _, of_one_schema in groupby(pieces, attrgetter("schema")):
            for rows in coalesce_tables(of_one_schema, ROW_GROUP_ROWS, _MAX_COMBINED_BYTES):
                yield rows.combine_chunks()

    def _read_rows(self, key: str, columns: list[str], units: Integers | None = None) -> Iterator[pa.Table]:
        """Yield a file's events, a row group at a time; only those of some sorted `units`, if given."""
        try:
            file = pq.ParquetFile(pa.BufferReader(self.read_file(key)), read_dictionary=_REPEATED)
            for group in range(file.num_row_groups):
                is_kept = np.ones(file.metadata.row_group(group).num_rows, bool)
                if units is not None:
                    found = hash_texts(file.read_row_group(group, ["unit_id"], use_threads=False)["unit_id"])
                    is_kept = is_in_sorted(found, units)
                if is_kept.any():
                    rows = file.read_row_group(group, columns, use_threads=False)
                    for name in {*columns}.difference(rows.column_names):  # as in the files of version 0.14.0
                        rows = rows.append_column(name, pa.nulls(len(rows), EVENTS.columns[name]))
                    yield rows if is_kept.all() else rows.filter(is_kept)
        except (OSError, pa.ArrowInvalid) as error:
            raise UnreadableFile(key) from error

    def convert(self, events: pa.Table) -> CallPiece:
        """Return the calls among some rows of `events_once`, which must have all calls of their units."""
        return self._convert(UnitAliases.of([events], self.rules[NO_FLAG].sources), events)

    def _convert(self, aliases: UnitAliases, rows: pa.Table) -> CallPiece:
        """Return the attempts and call outcomes among some events. A request without a variation is both."""
        rows = with_exposure_columns(rows)
        calls = CallRecords(rows)
        is_unassigned = calls.is_unassigned
        traits = calls.traits()
        time = to_microseconds(rows["event_time"])
        offset = rows["offset"].to_numpy()
        variation = np.select([calls.has_flag, is_unassigned], [calls.owner, _UNASSIGNED], ANY_VARIATION)
        owners: dict[str, Any] = {"unit": aliases.resolve(calls.unit), "variation": variation}
        call_id = np.where(is_unassigned, hash_rows(calls.unit, time, offset), calls.call_id)  # it may have no ID

        request_key, named_request = calls.request_key, calls.named_request
        if self.find_overused:  # such attempts are one request only within an hour, and such outcomes name no request
            is_overused, names_overused = self.find_overused(calls)
            request_key = np.where(is_overused, keys_of_parts(request_key, time // HOUR), request_key)
            named_request = np.where(names_overused, NO_KEY, named_request)
        attempts = Attempts(
            **owners,
            time=time,
            arrival=time,
            call_id=call_id,
            request_key=request_key,
            marks=self._read_marks(rows, time),
            checksum=offset,
        )
        is_attempt = is_unassigned | (calls.is_exposure & traits.where(self._is_attempt))

        # The rules have chosen each value's source, so all outcomes get one preference.
        counts = calls.reports & traits.map_to_integers(self._sources)
        preferences = dict.fromkeys(calls.events.names.values, OutcomePreference.CALL_EVENT)
        columns = read_outcome_columns(calls.events, preferences, traits.map_to_integers(self._bill_rule))
        columns["faults"] *= counts & Reports.FAULTS > 0
        columns |= {
            name: np.where(counts & report > 0, calls.events.numbers(field), np.nan)
            for name, (field, report) in NUMBERS.items()
        }
        lists = pc.if_else(counts & Reports.MODEL_CALLS > 0, rows["listed_calls"], None)
        is_from_gateway = calls.reports & Reports.GATEWAY > 0
        columns |= {
            "time": time + durations(columns["latency"]) * is_unassigned,
            "call_id": call_id,
            "is_from_client": np.where(is_unassigned, ~is_from_gateway, columns["is_from_client"]),
            "is_from_gateway": is_from_gateway,
            "cost": known_costs(columns["cost"]),
            "tokens": pack_tokens(columns["input_tokens"], columns["output_tokens"]),
            "is_listed": is_set(lists.is_valid()),
            "request_key": named_request,
            "is_abandoned": (counts & Reports.ABANDONED > 0) & (calls.events.numbers(ABANDONED_FIELD) > 0),
            "version": rank_versions(calls.events.numbers(VERSION_MARKER)),
        }

        return CallPiece(
            exposures=rows.select(_OF_ATTEMPTS).filter(is_attempt),
            attempts=attempts.at(is_attempt),
            reports=rows.select([*TEXTS, *self.further_columns])
            .append_column("listed_calls", lists)
            .filter(counts > 0),
            outcomes=Outcomes(**owners, **columns).at(counts > 0),
        )

    def _read_marks(self, rows: pa.Table, time: Integers) -> Codes:
        version, variation = (DictionaryColumn.encode(rows[name]) for name in ("contract_version", "variation"))
        rules = DictionaryColumn(version.codes, [self.rules.get(name, self.rules[NO_FLAG]) for name in version.values])
        planned = rules.zip_with(variation)
        models = planned.zip_with(*encode_models(rows)).map_to_integers(RequestRules.classify_model, np.uint8)
        planned_since = planned.map_to_integers(lambda rules, name: rules.planned_since.get(name, NEVER))
        return mark_other_models(read_marks(rows, models), time, planned_since)

    def _is_attempt(self, *fields: object) -> bool:
        trait = Trait._make(fields)
        return trait.contract_version in self.rules and not self.rules[trait.contract_version].is_evaluation(trait)

    def _bill_rule(self, version: str, *_: object) -> int:
        return self.rules.get(version, self.rules[NO_FLAG]).bill_rule

    def _sources(self, *fields: object) -> int:
        trait = Trait._make(fields)
        rules = self.rules.get(trait.contract_version)
        return rules.sources.get(trait.event, 0) if rules else 0
