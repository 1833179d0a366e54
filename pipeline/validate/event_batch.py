"""Valid events as one Arrow batch of the columns in `contracts.wire.columns`.

Flag, variation, event and route repeat from event to event. So each combination of them gets a number when it is first
seen, and its contract is looked up once; the columns of names are made from the numbers.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import compress
from operator import attrgetter
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
from zlib_ng.zlib_ng import crc32

from contracts.flags import Contract, ContractBook
from contracts.records import Headers, Record
from contracts.wire.columns import EVENT, TIMESTAMP, Kind
from contracts.wire.limits import MAX_NUMBER
from pipeline.validate.envelopes import InvalidRecord
from pipeline.validate.fast_reader import FastReader, Struct
from pipeline.validate.validator import resolve_assignment
from sinks.formats.arrays import list_offsets

_NAME_COLUMNS: Final[dict[Kind, tuple[str, ...]]] = {
    "exposure": ("assignment_unit", "model_route", "prompt_version", "retrieval_profile"),
    "outcome": (),
    "guardrail": ("guardrail", "severity"),
}

# Each kind has its own lambda, because direct attribute access is three times as fast as a lookup by name. That saves
# 0.1 µs per event.
_COMBINATION_LOOKUPS: Final[dict[Kind, Callable[[dict[tuple[Any, ...], int], Iterable[Any]], list[int]]]] = {
    "exposure": lambda number, structs: [
        number[
            s.flag_key,
            s.experiment_key,
            s.variation,
            s.event,
            s.assignment_unit,
            s.model_route,
            s.prompt_version,
            s.retrieval_profile,
        ]
        for s in structs
    ],
    "outcome": lambda number, structs: [number[s.flag_key, s.experiment_key, s.variation, s.event] for s in structs],
    "guardrail": lambda number, structs: [
        number[s.flag_key, s.experiment_key, s.variation, s.event, s.guardrail, s.severity] for s in structs
    ],
}

_MAX_COMBINATIONS: Final = 4096  # cached across batches; only exceeded if a producer sends IDs as names


class NameCombinations(dict[tuple[Any, ...], int]):
    """Numbers the distinct combinations of names, such as flag, variation and event name, in one kind of event.

    Not thread-safe.
    """

    def __init__(self, kind: Kind, book: ContractBook) -> None:
        super().__init__()
        self.columns = ("flag_key", "variation", "event", "contract_version", *_NAME_COLUMNS[kind])
        self._book = book
        self._kind = kind
        self._reset()

    def numbers(self, structs: Iterable[Any]) -> npt.NDArray[np.int32]:
        """Return the number of each event's combination of names, such as flag, variation and event name.

        The numbers are valid until the next call.
        """
        if len(self) > _MAX_COMBINATIONS:
            self._reset()
        return np.fromiter(_COMBINATION_LOOKUPS[self._kind](self, structs), np.int32)

    def column(self, name: str, numbers: npt.NDArray[np.int32]) -> pa.DictionaryArray:
        """Build a text column, such as `variation`, from each event's combination number."""
        if not self._arrays:
            for column, codes, dictionary in zip(self.columns, self._codes, self._dictionaries, strict=True):
                self._arrays[column] = np.array(codes, dtype=np.int32), pa.array(list(dictionary), pa.string())
        code_by_combination, texts = self._arrays[name]
        indices = code_by_combination[numbers]
        is_absent = indices < 0 if code_by_combination.min(initial=0) < 0 else None
        return pa.DictionaryArray.from_arrays(indices, texts, mask=is_absent)

    def __missing__(self, combination: tuple[Any, ...]) -> int:
        """Assign the next number to a combination of names, such as flag and variation, that is not cached yet."""
        number = self[combination] = len(self)
        self._arrays.clear()
        flag_key, experiment_key, variation, event, *others = combination
        version = ""
        contracts: Iterable[Contract] = self._book
        try:
            assigned = resolve_assignment(self._book, event, flag_key, experiment_key, variation)
        except InvalidRecord:
            self.without_contract.append(number)
        else:
            if assigned is None:
                self.without_flag.append(number)
            else:
                contract, variation = assigned
                flag_key = contract.flag_key
                version = contract.version
                contracts = [contract]
        self.named_fields.append(frozenset().union(*(contract.named_fields for contract in contracts)))
        self.quoted_fields.append(sorted({name for contract in contracts for name in contract.quoted_fields}))
        texts = (flag_key or "", variation or "", event, version, *others)
        for codes, dictionary, text in zip(self._codes, self._dictionaries, texts, strict=True):
            codes.append(-1 if text is None else dictionary.setdefault(text, len(dictionary)))
        return number

    def _reset(self) -> None:
        self.clear()
        self.without_contract: list[int] = []
        """The numbers of the name combinations whose flag, experiment or variation matches no contract."""
        self.without_flag: list[int] = []
        """Numbers of the combinations that name no flag, experiment or variation."""
        self.named_fields: list[frozenset[str]] = []
        """By combination number: the fields that `where` conditions use, whose text values are kept as attributes."""
        self.quoted_fields: list[list[str]] = []
        """By combination number: the fields whose text is kept even if it looks like a number, such as "1.10"."""
        self._codes: list[list[int]] = [[] for _ in self.columns]
        self._dictionaries: list[dict[str, int]] = [{} for _ in self.columns]
        # Caches the codes and dictionaries as arrays, until a new combination appears.
        self._arrays: dict[str, tuple[npt.NDArray[np.int32], pa.StringArray]] = {}


_encode_json: Final = msgspec.json.Encoder().encode


@dataclass(frozen=True, slots=True)
class ValidRecords:
    """Events as lists and columns of one length, in the order of the records."""

    records: Sequence[Record]
    headers: Sequence[Headers]
    values: pa.BinaryArray
    checksums: npt.NDArray[np.int32]
    structs: Sequence[Struct]
    combinations: npt.NDArray[np.int32]
    event_times: npt.NDArray[np.int64]  # µs
    record_times: npt.NDArray[np.int64]  # µs

    def where(self, mask: npt.NDArray[np.bool_]) -> ValidRecords:
        return ValidRecords(
            list(compress(self.records, mask)),
            list(compress(self.headers, mask)),
            self.values.filter(pa.array(mask)),
            self.checksums[mask],
            list(compress(self.structs, mask)),
            self.combinations[mask],
            self.event_times[mask],
            self.record_times[mask],
        )


def build_event_batch(
    kind: Kind, topic: str, rows: ValidRecords, names: NameCombinations, reader: FastReader
) -> pa.RecordBatch:
    """Return the rows as one batch of the EVENT schema.

    Attributes, segments and headers are null if the record has none.
    """
    records = rows.records
    structs = rows.structs
    count = len(rows.structs)
    columns: dict[str, pa.Array] = {
        "kind": _repeat_names((kind,), count),
        "topic": _repeat_names((topic,), count),
        "offset": pa.array(_offsets_of(records)),
        "record_time": pa.array(rows.record_times).view(TIMESTAMP),
        "event_time": pa.array(rows.event_times).view(TIMESTAMP),
        "unit_id": pa.array([struct.unit_id for struct in structs], pa.string()),
        "event_id": pa.array([struct.event_id or None for struct in structs], pa.string()),
        "trace_id": pa.array([struct.trace_id for struct in structs], pa.string()),
        "user_request_id": pa.array([struct.user_request_id for struct in structs], pa.string()),
        "attributes": _nested_column("attributes", [struct.attributes for struct in structs]),
        "segments": _nested_column("segments", [struct.segments for struct in structs]),
        "value": rows.values,
        "checksum": pa.array(rows.checksums),
        "key": pa.array([record.key for record in records], pa.binary()),
        "headers": _nested_column("headers", [headers or None for headers in rows.headers]),
    }
    columns |= {name: names.column(name, rows.combinations) for name in names.columns}
    match kind:
        case "exposure":
            columns["fallback_used"] = pa.array([struct.fallback_used for struct in structs], pa.bool_())
            columns["failed"] = pa.array([struct.failed for struct in structs], pa.bool_())
            columns["cancelled"] = pa.array([struct.cancelled for struct in structs], pa.bool_())
            columns["error_type"] = _rare_text_column([struct.error_type for struct in structs])
            columns["settings"] = _json_column([struct.settings for struct in structs])
        case "outcome":
            columns["values"] = _metric_column(structs, reader)
            columns["listed_calls"] = _rare_text_column(
                [None if struct.listed_calls is None else _encode_json(struct.listed_calls) for struct in structs]
            )
        case "guardrail":
            columns["values"] = _uniform_map_column(
                ("value",), np.array([struct.value for struct in structs], dtype=np.float64)
            )
            columns["confirmed"] = pa.array([struct.confirmed for struct in structs], pa.bool_())
    arrays = [columns[field.name] if field.name in columns else pa.nulls(count, field.type) for field in EVENT]
    return pa.RecordBatch.from_arrays(arrays, schema=EVENT)


def rows_beyond_limit(events: pa.RecordBatch) -> npt.NDArray[np.intp]:
    """Return the rows that have a value beyond `MAX_NUMBER`."""
    values = events["values"]
    is_beyond = np.abs(values.items.to_numpy(zero_copy_only=False)) > MAX_NUMBER
    return np.unique(np.searchsorted(values.offsets.to_numpy(), np.flatnonzero(is_beyond), side="right") - 1)


def checksums_of(values: Sequence[bytes | None]) -> npt.NDArray[np.int32]:
    """Return the CRC-32 of each value, signed: Delta and several warehouses have no unsigned type."""
    return np.array([crc32(value or b"") for value in values], np.uint32).view(np.int32)


def _metric_column(structs: Sequence[Struct], reader: FastReader) -> pa.MapArray:
    """Return a column with a map from metric name to value for each outcome, in the order of `reader.metrics`.

    The struct field of an absent metric is NaN, which no event can contain. Metrics without a struct field come last.
    """
    names = reader.metrics
    count = len(structs)
    grid = np.empty((count, len(names)), dtype=np.float64)
    for index in range(len(names)):
        grid[:, index] = np.fromiter(map(attrgetter(f"metric_{index}"), structs), np.float64, count)
    is_present = ~np.isnan(grid)
    has_others = reader.wide_struct in set(map(type, structs))
    if names and not has_others and is_present.all():
        return _uniform_map_column(names, grid.ravel())

    rows, codes = np.nonzero(is_present)
    numbers = grid[is_present]
    code_of = {name: code for code, name in enumerate(names)}
    if has_others:
        others = [
            (row, code_of.setdefault(name, len(code_of)), number)
            for row, struct in enumerate(structs)
            for name, number in getattr(struct, "others", {}).items()
        ]
        more_rows, more_codes, more_numbers = np.array(others, np.float64).reshape(-1, 3).T
        places = np.searchsorted(rows, more_rows, side="right")
        rows = np.insert(rows, places, more_rows)
        codes = np.insert(codes, places, more_codes)
        numbers = np.insert(numbers, places, more_numbers)

    keys = pa.DictionaryArray.from_arrays(codes.astype(np.int32), pa.array([*code_of], pa.string()))
    return pa.MapArray.from_arrays(list_offsets(rows, count), keys, pa.array(numbers))


def _offsets_of(records: Sequence[Record]) -> npt.NDArray[np.int64]:
    """Return the records' offsets. They are nearly always consecutive, and then need not be read one by one."""
    count = len(records)
    if count and records[-1].offset - records[0].offset == count - 1:
        return np.arange(records[0].offset, records[0].offset + count)
    return np.fromiter(map(attrgetter("offset"), records), np.int64, count)


def _nested_column(name: str, cells: list[Any]) -> pa.Array:
    """Return a column of lists or maps. Most are null in every row, and `pa.nulls` builds those faster."""
    arrow_type = EVENT.field(name).type
    return pa.nulls(len(cells), arrow_type) if cells.count(None) == len(cells) else pa.array(cells, arrow_type)


def _json_column(maps: Sequence[dict[str, str] | None]) -> pa.DictionaryArray:
    if not any(maps):
        return pa.nulls(len(maps), EVENT.field("settings").type)
    encode = msgspec.json.Encoder(order="sorted").encode
    return pa.array([encode(texts) if texts else None for texts in maps], pa.string()).dictionary_encode()


def _rare_text_column(texts: Sequence[str | bytes | None]) -> pa.StringArray:
    return pa.array(texts, pa.string()) if any(texts) else pa.nulls(len(texts), pa.string())


def _uniform_map_column(names: tuple[str, ...], numbers: npt.NDArray[np.float64]) -> pa.MapArray:
    """Return a column of maps that all have the keys `names`. `numbers` has their values, row by row."""
    ends = pa.array(np.arange(0, len(numbers) + 1, len(names), dtype=np.int32))
    return pa.MapArray.from_arrays(ends, _repeat_names(names, len(numbers)), pa.array(numbers))


def _repeat_names(names: tuple[str, ...], count: int) -> pa.DictionaryArray:
    """Return a column that repeats the names."""
    # Rounded up to a power of two, so that batches share a cached array.
    return _cycle(names, 1 << count.bit_length())[:count]


@lru_cache(maxsize=64)
def _cycle(names: tuple[str, ...], count: int) -> pa.DictionaryArray:
    return pa.DictionaryArray.from_arrays(np.resize(np.arange(len(names), dtype=np.int32), count), pa.array(names))
