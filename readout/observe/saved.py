"""Reads and writes the file of `evidence readout --save`.

`--from` reproduces the readout from this file, even after compactions and deletions.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

import msgspec

from contracts.errors import SettingsError
from contracts.flags import Contract, load_contract
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.observe.stored_names import from_stored_names, to_stored_names
from readout.observed import (
    EMPTY_SAMPLE,
    CandidateStats,
    CumulativeSamples,
    MetricSample,
    MetricStats,
    ObservedRelease,
    ObservedSignal,
    RecordLosses,
    SamplePair,
    SegmentSamples,
    SourceCoverage,
    metrics_by_role,
)
from readout.result import PeriodRow
from readout.statistics import SPLIT_LEVEL, split_p_value

_FORMAT: Final = 4
"""Incremented whenever earlier versions could not read the file."""

_NO_SAMPLES: Final = [msgspec.to_builtins(EMPTY_SAMPLE)] * 2


@dataclass(frozen=True, slots=True)
class SavedCheckpoints:
    """A saved file of format 1. It only identifies the facts that counted, so they are read from the lake again."""

    flag_key: str
    epoch: int
    contract_version: str
    as_of: datetime
    checkpoints: Mapping[int, int]
    """For each partition, the newest checkpoint whose facts count."""
    refused: Mapping[str, int]
    unaccounted: int


@dataclass(frozen=True)
class _File[T]:
    format: int
    observed: T


def text_to_save(observed: ObservedRelease) -> str:
    """Return the text that `read_saved` reads."""
    stored = to_stored_names(msgspec.json.decode(msgspec.json.encode(observed)))
    return msgspec.json.format(msgspec.json.encode(_File(_FORMAT, stored))).decode() + "\n"


def read_saved(file: Path, flag_key: str) -> ObservedRelease | SavedCheckpoints:
    """Read what `--save` wrote for the flag, in this version or an earlier one."""
    try:
        saved = _decode(file)
    except (OSError, msgspec.MsgspecError) as error:
        raise SettingsError(f"--from {file}: {error}; name a file that evidence readout --save wrote") from None
    if saved.flag_key != flag_key:
        raise SettingsError(f"--from {file} is for the flag {saved.flag_key}; run: evidence readout {saved.flag_key}")
    return saved


def _decode(file: Path) -> ObservedRelease | SavedCheckpoints:
    """Decode a saved file according to its format number."""
    text = file.read_bytes()
    match msgspec.json.decode(text, type=dict[str, object]).get("format", 1):
        case 1:
            return msgspec.json.decode(text, type=SavedCheckpoints)
        case 2:
            return msgspec.json.decode(text, type=_File[_Format2]).observed.upgrade()
        case int(number) if number > _FORMAT:
            raise SettingsError(f"--from {file} was written by a later version, in format {number}; upgrade to read it")
        case _:
            stored = json.loads(text, object_hook=_upgrade_object).get("observed")
            return msgspec.convert(from_stored_names(stored), ObservedRelease)


def _upgrade_object(fields: dict[str, Any]) -> dict[str, Any]:
    return _with_second_readings(_with_plain_averages(fields))


def _with_plain_averages(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert the JSON object of a `CandidateStats` in format 3, which had only its first metric without weights."""
    if not isinstance(fields.get("unweighted"), list) or not isinstance(fields.get("metrics"), dict):
        return fields
    return fields | {"without_weights": {next(iter(fields["metrics"])): fields["unweighted"]}}


def _with_second_readings(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert the JSON object of a `MetricStats` in format 3, which had a field for each second reading."""
    if not isinstance(fields.get("overall"), list) or "declared" not in fields:
        return fields
    by_cause = {
        "undeclared_split": [fields["declared"]],
        "attrition": [fields.get("per_unit")],
        "outage": [fields.get("without_outages")],
        "scale": [fields.get("reads_scale") and _NO_SAMPLES],  # the file lacks the means, so they confirm nothing
        "doubted_ids": [fields.get("recount"), *fields.get("other_copies", ())],
    }
    return fields | {"second_readings": {cause: pairs for cause, pairs in by_cause.items() if pairs[0]}}


@dataclass(frozen=True, slots=True)
class _Sample2:
    arm: SummaryStats | None
    units: int
    read: int

    def upgrade(self) -> MetricSample:
        """Convert to today's class. Format 2 did not record whether values may be negative, so assume that they may."""
        value_share = self.arm.count / self.units if self.arm and self.units else 0.0
        return MetricSample(self.arm, self.units, self.read, value_share, may_be_negative=True)


_Samples2 = Mapping[str, _Sample2]


@dataclass(frozen=True, slots=True)
class _Point2:
    at: datetime
    samples: _Samples2


@dataclass(frozen=True, slots=True)
class _Segment2:
    attribute: str
    value: str
    samples: _Samples2


@dataclass(frozen=True, slots=True)
class _Format2:
    """A saved file of version 0.1.0: one period, with the samples of all variations side by side."""

    flag_key: str
    epoch: int
    as_of: datetime
    contract: str
    chosen_later: Sequence[str]
    units: Mapping[str, int]
    lately: Mapping[str, int]
    first: datetime | None
    last: datetime | None
    metrics: Mapping[str, _Samples2]
    clean: _Samples2
    trend: Mapping[str, Sequence[_Point2]]
    stopped: Mapping[str, datetime]
    segments: Sequence[_Segment2]
    marks: Mapping[str, Mapping[str, int]]
    refused: Mapping[str, int]
    unaccounted: int
    signals: Sequence[ObservedSignal]
    sql: str
    unread: Mapping[str, str] = field(default_factory=dict)
    deleted: Sequence[str] = ()

    def upgrade(self) -> ObservedRelease:
        """Convert to today's class, which pairs each candidate with control."""
        contract = load_contract(self.contract, f"{self.flag_key}.yaml")
        names = contract.allocation or [name for name in contract.variations if name in self.units]
        control = contract.control
        candidates = [name for name in names if name != control]
        days = (self.last - self.first) / timedelta(days=1) if self.first and self.last else 0.0
        # `lately` has the number of units of the last seven days.
        recent_days = min(days, 7)

        units = {name: self.units.get(name, 0) for name in (control, *candidates) if name}
        per_day = {name: count / recent_days for name, count in self.lately.items() if recent_days}
        return ObservedRelease(
            flag_key=self.flag_key,
            epoch=self.epoch,
            as_of=self.as_of,
            contract=self.contract,
            units=units,
            per_day=per_day,
            first_entry=self.first,
            last_entry=self.last,
            candidates={
                name: self._candidate(contract, ControlAndCandidate(control, name)) for name in candidates if control
            },
            marks=self.marks,
            losses=RecordLosses(self.refused, unaccounted=self.unaccounted),
            signals=[replace(signal, holds=self._holds(signal)) for signal in self.signals],
            chosen_later=self.chosen_later,
            sql=self.sql,
            deleted=self.deleted,
        )

    def _holds(self, signal: ObservedSignal) -> bool:
        """Return whether a signal held the release in version 0.1.0: while open, and a severe issue for a day."""
        return signal.ended is None or (signal.is_severe_issue and self.as_of - signal.time < timedelta(days=1))

    def _candidate(self, contract: Contract, names: ControlAndCandidate[str]) -> CandidateStats:
        """Return a candidate's statistics, with the whole test as a single period."""
        units = ControlAndCandidate(*(self.units.get(name, 0) for name in names))
        shares = [contract.allocation.get(name, 0) for name in names]
        is_declared = None
        if all(shares):
            is_declared = split_p_value(units, [share / sum(shares) for share in shares]) >= SPLIT_LEVEL

        period = PeriodRow(
            variation=names.candidate,
            from_=self.first or self.as_of,
            until=self.last or self.as_of,
            control_units=units.control,
            units=units.candidate,
            weight=1.0 if all(units) else 0.0,  # a comparison needs units of both variations
            is_declared=is_declared,
        )
        metrics = {metric.name: self._metric(metric.name, names) for metric in metrics_by_role(contract)}
        if metrics:
            name = next(iter(metrics))  # format 2 has segments only for the first metric
            segments = [
                SegmentSamples(segment.attribute, segment.value, _pair(segment.samples, names))
                for segment in self.segments
            ]
            metrics[name] = replace(metrics[name], segments=segments)
        return CandidateStats(units, metrics, [period], _pair(self.clean, names))

    def _metric(self, name: str, names: ControlAndCandidate[str]) -> MetricStats:
        """Return a metric's statistics. A metric whose field had stopped arriving gets a gap up to the last entry."""
        coverage = SourceCoverage(problem=self.unread.get(name))
        if since := self.stopped.get(name):
            coverage = replace(coverage, gaps=[(since, self.last or since)], has_open_gap=True, lacks_field=True)
        return MetricStats(
            _pair(self.metrics[name], names),
            coverage=coverage,
            days=(self.as_of - (self.first or self.as_of)) / timedelta(days=1),
            trend=[CumulativeSamples(point.at, _pair(point.samples, names)) for point in self.trend.get(name, ())],
        )


def _pair(samples: _Samples2, names: ControlAndCandidate[str]) -> SamplePair:
    return ControlAndCandidate(*(samples[name].upgrade() if name in samples else EMPTY_SAMPLE for name in names))
