"""Checks for unit IDs that many units share, and for events of units that were never exposed."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Final

from contracts.events import HEARTBEAT_EVENT
from contracts.flags import Metric
from contracts.text.formatting import count_of
from contracts.text.one_line import shorten
from operations.doctor.findings import (
    MIN_FAULTY_RECORDS,
    CheckResult,
    DoctorFinding,
    FindingDetail,
    NotChecked,
    PassedCheck,
    SampleShare,
)
from operations.doctor.sample import FlagSample, SampledEvent, TopicsSample

# A unit ID with this number and this share of a flag's exposures must stand for several units.
MIN_SHARED_ID_EXPOSURES: Final = 50
MIN_SHARED_ID_SHARE: Final = 0.1

MAX_SHOWN_ID_LENGTH: Final = 40  # characters
_LONG_ID_LENGTH: Final = 16  # characters of an ID that stays unique without its punctuation, as a UUID does


def check_shared_ids(flag: FlagSample) -> Iterator[CheckResult]:
    """Check that no unit ID, such as `unknown`, is shared by many units."""
    if (unit_id := shared_id(flag.exposures)) is not None:
        positions = [event.position for event in flag.exposures if event.unit == unit_id]
        summary = f"{SampleShare(len(positions), len(flag.exposures)).of('exposure', 'have')} the same unit ID."
        detail = FindingDetail(f"its ID is {shorten(unit_id, MAX_SHOWN_ID_LENGTH)}", positions[0])
        yield DoctorFinding("shared_unit_id", summary, [detail])


def shared_id(exposures: Sequence[SampledEvent]) -> str | None:
    """Return the most frequent unit ID, if it has too many exposures to be a single unit."""
    [(unit, count)] = Counter(event.unit for event in exposures).most_common(1) or [("", 0)]
    return unit if count >= max(MIN_SHARED_ID_EXPOSURES, MIN_SHARED_ID_SHARE * len(exposures)) else None


def check_unit_events(sample: TopicsSample) -> Iterator[CheckResult]:
    """Name the outcomes without a flag that no metric reads. Guardrail events need no metric."""
    read_by_metrics = {
        name for flag in sample.flags for metric in flag.contract.plain_metrics for name in metric.kinds_and_events
    }
    sent_events = {(kind, event.name) for kind, events in sample.without_flag.items() for event in events}
    sent_events.discard(("outcome", HEARTBEAT_EVENT))
    if unread := sorted(name for kind, name in sent_events - read_by_metrics if kind == "outcome"):
        yield PassedCheck(f"some events name no flag, and no metric reads them: {', '.join(unread)}")


def check_sources(flag: FlagSample) -> Iterator[CheckResult]:
    """Check for each metric that some of its events without a flag have the ID of an exposed unit.

    One match is enough, because such events may also cover many units that are not in the experiment.
    """
    # Metrics that read the same events are checked once.
    sources = {
        (metric.kinds_and_events, metric.unit): metric for metric in flag.contract.plain_metrics if metric.table is None
    }
    if not flag.exposures:
        return
    for metric in sources.values():
        if units := {event.unit for event in flag.without_flag(metric) if event.name in metric.events}:
            yield _check_source(flag, metric, units)


def _check_source(flag: FlagSample, metric: Metric, units: set[str]) -> CheckResult:
    """Check that some of `units`, which have the metric's event without a flag, were exposed to this flag.

    No match is a finding only if the IDs differ just in their format, or if the sample has all exposures and
    would have a match.
    """
    exposed = flag.ids_of(metric)
    summary = f"{count_of(len(units), 'unit', 'have')} {metric.event} without a flag"
    if matched := units & exposed:
        return PassedCheck(f"{summary}, {len(matched):,} of them were exposed")

    no_match_summary = f"{summary}, and none of them is the {metric.unit or 'unitId'} of an exposure."
    if any(units & other.ids_of(metric) for other in flag.topics.flags):
        return NotChecked(f"whether {metric.event} joins, as all of its units were exposed to other flags")
    if id_variants := match_id_variants(units, exposed):
        unit, other_form = min(id_variants.items())
        return DoctorFinding(
            "unknown_units", no_match_summary, [FindingDetail(f"such as {unit}; exposures have {other_form}")]
        )
    if len(units) >= MIN_FAULTY_RECORDS and flag.topics.exposures.is_read_whole and flag.proves_absence(metric):
        return DoctorFinding(
            "unknown_units", no_match_summary, [FindingDetail(f"such as {shorten(min(units), MAX_SHOWN_ID_LENGTH)}")]
        )
    return NotChecked(f"whether units of {metric.event} were exposed, perhaps before this sample")


def match_id_variants(units: Collection[str], known: Collection[str]) -> dict[str, str]:
    """Map each unit ID to the known ID of which it is another form, such as `1` to `conv_1`, or without hyphens."""
    by_full_id = {_normalized_suffixes(unit)[0]: unit for unit in known}
    by_suffix = {suffix: unit for unit in known for suffix in _normalized_suffixes(unit)}
    matches = {}
    for unit in units:
        suffixes = _normalized_suffixes(unit)
        longer_id = by_suffix.get(suffixes[0])  # this ID is the end of a known ID
        shorter_id = next((by_full_id[suffix] for suffix in suffixes if suffix in by_full_id), None)
        known_id = longer_id or shorter_id
        if known_id is not None:
            matches[unit] = known_id
    return matches


def _normalized_suffixes(unit: str) -> list[str]:
    """Return the ID and its suffixes with uniform case and punctuation: `Conv_1` gives `conv-1` and `1`."""
    parts = re.findall(r"[^\W_]+", unit.lower()) or [unit]
    # A long ID, such as a UUID, stays unique without punctuation. A short ID does not: `1-23` is not `12-3`.
    separator = "" if len(unit) >= _LONG_ID_LENGTH else "-"
    return [separator.join(parts[start:]) for start in range(len(parts))]
