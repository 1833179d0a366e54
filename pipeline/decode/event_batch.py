"""Valid events as one Arrow batch of the columns in `contracts.columns`.

Flag, variation, event and route repeat from event to event. So each combination of them gets a number when it is first
seen, and its contract is looked up once; the columns of names are made from the numbers.
"""

from collections.abc import Callable, Iterable, Sequence, Sized
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, compress
from operator import attrgetter
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
from zlib_ng.zlib_ng import crc32

from contracts.columns import EVENT, TIMESTAMP, Kind
from contracts.flags import Contract, ContractBook
from contracts.records import Headers, Record
from pipeline.decode.envelopes import Broken
from pipeline.decode.fast_reader import FastReader, Struct
from pipeline.decode.judge import assignment
from sinks.formats.arrays import offsets

_COLUMNS: Final[dict[Kind, tuple[str, ...]]] = {
    "exposure": ("assignment_unit", "model_route", "prompt_version", "retrieval_profile"),
    "outcome": (),
    "guardrail": ("guardrail", "severity"),
}

# Written out, because reading an attribute by a fixed name takes a third of the time (0.1 µs an event less).
_NUMBERS: Final[dict[Kind, Callable[[dict[tuple[Any, ...], int], Iterable[Any]], list[int]]]] = {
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

_MOST: Final = 4096  # combinations kept from batch to batch; there are only more if a name is really an identifier


class NameCombinations(dict[tuple[Any, ...], int]):
    """The combinations of names in one kind of event, each with its number. Not thread-safe."""

    def __init__(self, kind: Kind, book: ContractBook) -> None:
        super().__init__()
        self.columns = ("flag_key", "variation", "event", "contract_version", *_COLUMNS[kind])
        self._book = book
        self._kind = kind
        self._reset()

    def numbers(self, structs: Iterable[Any]) -> npt.NDArray[np.int32]:
        """Return the number of each struct's combination. Numbers are valid until the next call."""
        if len(self) > _MOST:
            self._reset()
        return np.fromiter(_NUMBERS[self._kind](self, structs), np.int32)

    def column(self, name: str, numbers: npt.NDArray[np.int32]) -> pa.DictionaryArray:
        """Return a column of names from the numbers of the combinations."""
        if not self._arrays:
            for column, codes, words in zip(self.columns, self._codes, self._words, strict=True):
                self._arrays[column] = np.array(codes, dtype=np.int32), pa.array(list(words), pa.string())
        numbered, texts = self._arrays[name]
        indices = numbered[numbers]
        is_absent = indices < 0 if numbered.min(initial=0) < 0 else None
        return pa.DictionaryArray.from_arrays(indices, texts, mask=is_absent)

    def __missing__(self, combination: tuple[Any, ...]) -> int:
        """Give a number to a new combination."""
        number = self[combination] = len(self)
        self._arrays.clear()
        flag_key, experiment_key, variation, event, *others = combination
        version = ""
        contracts: Iterable[Contract] = self._book
        try:
            assigned = assignment(self._book, flag_key, experiment_key, variation)
        except Broken:
            self.without_contract.append(number)
        else:
            if assigned is None:
                self.without_flag.append(number)
            else:
                contract, variation = assigned
                flag_key, version = contract.flag_key, contract.version
                contracts = [contract]
        self.named_fields.append(frozenset().union(*(contract.named_fields for contract in contracts)))
        self.quoted_fields.append(sorted({name for contract in contracts for name in contract.quoted_fields}))
        texts = (flag_key or "", variation or "", event, version, *others)
        for codes, words, text in zip(self._codes, self._words, texts, strict=True):
            codes.append(-1 if text is None else words.setdefault(text, len(words)))
        return number

    def _reset(self) -> None:
        self.clear()
        self.without_contract: list[int] = []
        """Numbers of combinations that no contract has."""
        self.without_flag: list[int] = []
        """Numbers of combinations in events that name their unit alone."""
        self.named_fields: list[frozenset[str]] = []
        """By number: the fields whose texts such events keep."""
        self.quoted_fields: list[list[str]] = []
        """Those whose texts they keep even if these are numbers."""
        self._codes: list[list[int]] = [[] for _ in self.columns]
        self._words: list[dict[str, int]] = [{} for _ in self.columns]
        # the same as arrays, until there is a new combination
        self._arrays: dict[str, tuple[npt.NDArray[np.int32], pa.StringArray]] = {}


_HEADER: Final = EVENT.field("headers").type.value_type


@dataclass(frozen=True, slots=True)
class EventRows:
    """Events as lists and columns of one length, in the order of the records."""

    records: Sequence[Record]
    headers: Sequence[Headers]
    values: pa.BinaryArray
    checksums: npt.NDArray[np.int32]
    structs: Sequence[Struct]
    combinations: npt.NDArray[np.int32]
    event_times: npt.NDArray[np.int64]  # µs
    record_times: npt.NDArray[np.int64]  # µs

    def where(self, chosen: npt.NDArray[np.bool_]) -> "EventRows":
        return EventRows(
            list(compress(self.records, chosen)),
            list(compress(self.headers, chosen)),
            self.values.filter(pa.array(chosen)),
            self.checksums[chosen],
            list(compress(self.structs, chosen)),
            self.combinations[chosen],
            self.event_times[chosen],
            self.record_times[chosen],
        )


def event_batch(kind: Kind, topic: str, rows: EventRows, names: NameCombinations, reader: FastReader) -> pa.RecordBatch:
    """Return the rows as one batch of the EVENT schema.

    Attributes, segments and headers are null if the record has none.
    """
    records, structs, count = rows.records, rows.structs, len(rows.structs)
    columns: dict[str, pa.Array] = {
        "kind": _repeated((kind,), count),
        "topic": _repeated((topic,), count),
        "offset": pa.array(_offsets_of(records)),
        "record_time": pa.array(rows.record_times).view(TIMESTAMP),
        "event_time": pa.array(rows.event_times).view(TIMESTAMP),
        "unit_id": pa.array([struct.unit_id for struct in structs], pa.string()),
        "event_id": pa.array([struct.event_id or None for struct in structs], pa.string()),
        "attributes": _maps([struct.attributes for struct in structs]),
        "segments": _lists([struct.segments for struct in structs]),
        "value": rows.values,
        "checksum": pa.array(rows.checksums),
        "key": pa.array([record.key for record in records], pa.binary()),
        "headers": _headers(rows.headers),
    }
    columns |= {name: names.column(name, rows.combinations) for name in names.columns}
    match kind:
        case "exposure":
            columns["fallback_used"] = pa.array([struct.fallback_used for struct in structs], pa.bool_())
            columns["failed"] = pa.array([struct.failed for struct in structs], pa.bool_())
            columns["cancelled"] = pa.array([struct.cancelled for struct in structs], pa.bool_())
            columns["trace_id"] = pa.array([struct.trace_id for struct in structs], pa.string())
            columns["settings"] = _json_objects([struct.settings for struct in structs])
        case "outcome":
            columns["values"] = _metrics(structs, reader)
        case "guardrail":
            columns["values"] = _even_maps(("value",), np.array([struct.value for struct in structs], dtype=np.float64))
            columns["confirmed"] = pa.array([struct.confirmed for struct in structs], pa.bool_())
    arrays = [columns[field.name] if field.name in columns else pa.nulls(count, field.type) for field in EVENT]
    return pa.RecordBatch.from_arrays(arrays, schema=EVENT)


def checksums_of(values: Sequence[bytes | None]) -> npt.NDArray[np.int32]:
    """Return the CRC-32 of each value, signed: Delta and several warehouses have no unsigned type."""
    return np.array([crc32(value or b"") for value in values], np.uint32).view(np.int32)


def _metrics(structs: Sequence[Struct], reader: FastReader) -> pa.MapArray:
    """Return a map of metrics for each row, in the order in which the reader learned their names.

    The struct field of an absent metric is NaN, which no event can contain. Metrics without a struct field come last.
    """
    names, count = reader.metrics, len(structs)
    grid = np.empty((count, len(names)), dtype=np.float64)
    for place in range(len(names)):
        grid[:, place] = np.fromiter(map(attrgetter(f"metric_{place}"), structs), np.float64, count)
    is_present = ~np.isnan(grid)
    has_others = reader.wide in set(map(type, structs))
    if names and not has_others and is_present.all():
        return _even_maps(names, grid.ravel())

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
    return pa.MapArray.from_arrays(offsets(rows, count), keys, pa.array(numbers))


def _offsets_of(records: Sequence[Record]) -> npt.NDArray[np.int64]:
    """Return the offsets. They are counted if there is no gap, which is nearly always so."""
    count = len(records)
    if count and records[-1].offset - records[0].offset == count - 1:
        return np.arange(records[0].offset, records[0].offset + count)
    return np.fromiter(map(attrgetter("offset"), records), np.int64, count)


def _maps(maps: Sequence[dict[str, str] | None]) -> pa.MapArray:
    filled = [each for each in maps if each is not None]
    if not filled:
        return pa.nulls(len(maps), pa.map_(pa.string(), pa.string()))
    keys = pa.array(list(chain.from_iterable(filled)), pa.string())
    items = pa.array(list(chain.from_iterable(map(dict.values, filled))), pa.string())
    return pa.MapArray.from_arrays(_ends(maps, filled), keys, items)


def _json_objects(maps: Sequence[dict[str, str] | None]) -> pa.DictionaryArray:
    if not any(maps):
        return pa.nulls(len(maps), EVENT.field("settings").type)
    encode = msgspec.json.Encoder(order="sorted").encode
    return pa.array([encode(texts) if texts else None for texts in maps], pa.string()).dictionary_encode()


def _lists(lists: Sequence[list[str] | None]) -> pa.ListArray:
    filled = [each for each in lists if each is not None]
    if not filled:
        return pa.nulls(len(lists), pa.list_(pa.string()))
    return pa.ListArray.from_arrays(_ends(lists, filled), pa.array(list(chain.from_iterable(filled)), pa.string()))


def _headers(lists: Sequence[Headers]) -> pa.ListArray:
    if not any(lists):
        return pa.nulls(len(lists), pa.list_(_HEADER))
    flat = list(chain.from_iterable(lists))
    keys = pa.array([key for key, _ in flat], pa.string())
    values = pa.array([value for _, value in flat], pa.binary())
    pairs = pa.StructArray.from_arrays([keys, values], fields=list(_HEADER))
    return pa.ListArray.from_arrays(_ends([each or None for each in lists], [each for each in lists if each]), pairs)


def _ends(every: Sequence[Sized | None], filled: Sequence[Sized]) -> pa.Int32Array:
    """Return the offsets of a list column, null for each None in `every`; `filled` is `every` without None."""
    present = np.ones(len(every), dtype=np.bool_)
    if len(filled) < len(every):
        present[:] = [each is not None for each in every]
    ends = np.zeros(len(every) + 1, dtype=np.int32)
    ends[1:][present] = np.fromiter(map(len, filled), dtype=np.int32, count=len(filled))
    return pa.array(np.cumsum(ends, dtype=np.int32), mask=np.append(~present, False))


def _even_maps(names: tuple[str, ...], numbers: npt.NDArray[np.float64]) -> pa.MapArray:
    """Return maps with the same names, from their numbers row by row."""
    ends = pa.array(np.arange(0, len(numbers) + 1, len(names), dtype=np.int32))
    return pa.MapArray.from_arrays(ends, _repeated(names, len(numbers)), pa.array(numbers))


def _repeated(names: tuple[str, ...], count: int) -> pa.DictionaryArray:
    """Return a column that repeats the names."""
    return _cycle(names, 1 << count.bit_length())[:count]  # batches differ in length


@lru_cache(maxsize=64)
def _cycle(names: tuple[str, ...], count: int) -> pa.DictionaryArray:
    return pa.DictionaryArray.from_arrays(np.resize(np.arange(len(names), dtype=np.int32), count), pa.array(names))
