"""Reads events from JSON Lines. Their bytes stay as they are, so one that was also published live counts once."""

import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from functools import lru_cache
from itertools import islice
from typing import Final

import pyarrow as pa
from pydantic import ValidationError
from pydantic_core import from_json

from contracts.columns import Kind
from contracts.events import MODELS, Event, Exposure, Outcome
from contracts.flags import ContractBook
from contracts.wire_forms import standardized
from operations.importing.spool import SPOOLED, Spool
from operations.importing.starter import Profile
from sinks.files.delimited import BadRow, Reject
from sinks.files.listing import DataFile
from sinks.files.text import read_lines

_BATCH: Final = 10_000
_SUFFIXES: Final = (".jsonl", ".ndjson", ".json")


def is_json_lines(file: DataFile) -> bool:
    if file.name.lower().endswith(_SUFFIXES):
        return True
    if file.is_parquet():
        return False
    with closing(read_lines(file)) as lines:
        return next(filter(str.strip, lines), "").lstrip().startswith("{")


class EventReader:
    """Spools events, and notes what a starter flag file would need to know."""

    def __init__(self, spool: Spool, book: ContractBook, reject: Reject) -> None:
        self._spool = spool
        self._reject = reject
        self._flag_of = {experiment: contract.flag_key for experiment, contract in book.experiments.items()}
        self._profiles: dict[tuple[str | None, str | None], Profile] = defaultdict(Profile)

    def read(self, file: DataFile) -> None:
        rows = self._rows(file)
        while batch := [*islice(rows, _BATCH)]:
            self._spool.add(pa.table([*zip(*batch, strict=True)], schema=SPOOLED))

    def profiles(self) -> dict[str, Profile]:
        """Return the profile of each flag that events name. Outcomes without a flag count for all of them."""
        flag_of = {experiment: flag for flag, experiment in self._profiles if flag and experiment} | self._flag_of
        merged: dict[str, Profile] = defaultdict(Profile)
        unflagged = self._profiles.get((None, None), Profile())
        for (flag, experiment), part in self._profiles.items():
            if key := flag or flag_of.get(experiment or "", experiment):
                profile = merged[key]
                profile.variations |= part.variations
                profile.experiment_key = experiment or profile.experiment_key
                for (event, name), is_binary in (*part.is_binary.items(), *unflagged.is_binary.items()):
                    profile.note_field(event, name, is_binary=is_binary)
        return merged

    def _rows(self, file: DataFile) -> Iterator[tuple[object, ...]]:
        for number, line in enumerate(read_lines(file), 1):
            text = line.strip()
            if not text:
                continue
            try:
                kind, event = _parse(text)
            except ValueError as error:
                self._reject(BadRow(file.name, number, str(error)))
                continue

            self._note(event)
            flag = event.flag_key or self._flag_of.get(event.experiment_key or "")
            identity = event.event_id or f"{zlib.crc32(text.encode())}@{event.timestamp}"
            yield file.name, number, kind, flag, event.unit_id, event.timestamp, identity, text

    def _note(self, event: Event) -> None:
        profile = self._profiles[event.flag_key, event.experiment_key]
        if type(event) is Exposure:
            profile.variations.add(event.variation)
        elif type(event) is Outcome:
            for name, value in event.metrics.items():
                profile.note_field(event.event, name, is_binary=value in {0, 1})


def _parse(text: str) -> tuple[Kind, Event]:
    """Return an event, whose kind is known by its fields. Raises ValueError with the reason."""
    try:
        fields = from_json(text)
        kind = _kind_of(*fields.keys())
    except (ValueError, AttributeError):
        raise ValueError("the line is not a JSON object; write one event per line") from None

    try:
        event = MODELS[kind].model_validate(fields)
    except ValidationError:
        event = _read_other_form(kind, fields)
    if event.timestamp is None:
        raise ValueError("the event has no timestamp; add when it happened")
    return kind, event


@lru_cache(maxsize=1024)
def _kind_of(*fields: str) -> Kind:
    names = {name.replace("_", "").lower() for name in fields}
    if "guardrail" in names:
        return "guardrail"
    if "modelroute" in names and ("assignmentunit" in names or "promptversion" in names):
        return "exposure"
    return "outcome"


def _read_other_form(kind: Kind, fields: dict[str, object]) -> Event:
    try:
        return MODELS[kind].model_validate(standardized(kind, fields)[0])
    except ValidationError as invalid:
        problem = invalid.errors()[0]
        raise ValueError(f"invalid {kind}: {'.'.join(map(str, problem['loc']))}: {problem['msg']}") from None
