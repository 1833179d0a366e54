"""Looks up events of single units in the lake, which a rule needs but does not have in memory."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Final, cast

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.events import UNASSIGNED_EVENT
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents
from signals.rules.detector import Detector, columns_of_all
from signals.unit_values.findings import CheckResult, FindingArrays, attribute_findings, release_start
from signals.unit_values.observations import EventArrays, concatenate
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import DictionaryColumn, Integers
from sinks.snapshot import known_flag_keys
from sinks.storage import Storage
from unit_metrics.kernel.arrays import hash_rows, hash_texts, min_by_group
from unit_metrics.kernel.event_rows import ANY_VARIATION, truncate_unit_hashes
from unit_metrics.kernel.spans import TimeSpan

_SEARCHED_DAYS: Final = (2, 8, 32, 128, 512)
_MAX_SEARCHED_ROWS: Final = 20_000_000
"""A search goes back in these steps. It delays a signal, so it takes no step after this many rows."""

_REQUEST_COLUMNS: Final = ("kind", "event", "event_time", "unit_id", "user_request_id")


@dataclass(frozen=True, slots=True)
class _Answers:
    """What was found for a rule."""

    questions: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The subjects or findings that were looked up."""
    events: EventArrays = field(default_factory=EventArrays.empty)


@dataclass(slots=True)
class _UnitSearch:
    """Reads the events of some units, under some flags or none."""

    storage: Storage
    manifests: Sequence[Manifest]
    detector: Detector[Any]
    units: Integers
    flags: Collection[str]
    searched_rows: int = 0

    def observe_backwards(self, until: Instant) -> Iterator[tuple[TimeSpan, EventArrays]]:
        """Yield ever earlier spans, with what the rule observes in them."""
        for span in self.spans(until):
            observations = map(self.detector.observe, self.read(span, columns_of_all([self.detector])))
            yield span, concatenate([self.detector.observe_nothing(), *observations])

    def spans(self, until: Instant) -> Iterator[TimeSpan]:
        """Yield ever earlier spans, as long as the search has not read too many rows."""
        for searched_days, days in pairwise((0, *_SEARCHED_DAYS)):
            yield TimeSpan(until - days * DAY, until - searched_days * DAY)
            if self.searched_rows > _MAX_SEARCHED_ROWS:
                return

    def read(self, span: TimeSpan, columns: Collection[str]) -> Iterator[pa.Table]:
        """Yield the events in a span, and possibly some later events."""
        windows = dict.fromkeys(self.flags, self.detector.contract.window_us)
        wanted = EventFilter(span.since, columns, self.flags, windows, span.until, with_unit_events=True)
        reader = NewEvents(self.storage, wanted, sample=self._select, wants_file=self._has_units)
        return (events for _, events in reader.read(self.manifests))

    def _has_units(self, source: str, keys: Iterable[pa.Table]) -> bool:
        return any(len(self._select(source, events)) for events in keys)

    def _select(self, source: str, events: pa.Table) -> pa.Table:
        self.searched_rows += len(events)
        is_wanted = np.isin(_units_of(events), self.units)
        if source != UNIT_EVENTS_SOURCE:
            is_wanted &= DictionaryColumn.encode(events["flag_key"]).where(self.flags.__contains__)
        return events.take(np.flatnonzero(is_wanted))


class UnitLookups:
    """Finds the originals of corrections, and the exposures behind findings without a flag. It asks only once."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._answers: dict[Detector[Any], _Answers] = {}

    def keep_only(self, detectors: Collection[Detector[Any]]) -> None:
        self._answers = {detector: answers for detector, answers in self._answers.items() if detector in detectors}

    def complete(self, detector: Detector[Any], observations: EventArrays) -> EventArrays:
        """Return a rule's observations with the events that were found for it."""
        answers = self._answers.get(detector)
        return concatenate([observations, answers.events]) if answers else observations

    def find_exposures(
        self, detector: Detector[Any], observations: FindingArrays, manifests: Sequence[Manifest], until: Instant
    ) -> None:
        """Look up the exposures behind findings without a flag: those of the release, and the requests they name."""
        findings = observations.flagless_findings
        findings = findings.at(findings.time < until)
        questions = hash_rows(findings.subject, findings.rank)
        known = self._answers.get(detector, _Answers())
        is_request_known = np.isin(findings.request, observations.request[observations.is_exposure])
        unasked = findings.at(~np.isin(questions, known.questions) & ~(is_request_known & (findings.request != 0)))
        if not len(unasked):
            return

        flags = [detector.contract.flag_key]
        search = _UnitSearch(self._storage, _manifests_of(unasked, manifests), detector, unasked.subject, flags)
        start = release_start(detector.contract, int(unasked.rank.min()))
        found = FindingArrays.empty()
        for span, events in search.observe_backwards(until):
            found = concatenate([found, cast("FindingArrays", events.at(events.is_exposure))])
            open_requests = unasked.request[
                np.isin(unasked.subject, found.unit) & ~np.isin(unasked.request, found.request)
            ]
            if span.since <= start and not open_requests.any():
                break

        attributed = attribute_findings(detector.contract, unasked, found)
        elsewhere = find_other_requests(self._storage, manifests, detector, attributed, until)
        still_needed = known.events.at(np.isin(known.events.unit, findings.subject))
        self._answers[detector] = _Answers(questions, concatenate([still_needed, found, elsewhere]))

    def find_originals(
        self, detector: Detector[Any], observations: EventArrays, manifests: Sequence[Manifest], above: int = 0
    ) -> bool:
        """Look up the originals of outcomes whose lowest known version ranks `above` this. Return whether any is new.

        For example, a review corrects last week's outcomes, and gives them no timestamp. Without their originals, they
        would count as today's outcomes.
        """
        versions = _lowest_versions(observations)
        versions = versions.at(versions.version > above)
        known = self._answers.get(detector, _Answers())
        unasked = versions.at(~np.isin(versions.subject, known.questions))
        if not len(unasked):
            return False

        search = _UnitSearch(self._storage, manifests, detector, unasked.unit, [detector.contract.flag_key])
        found = EventArrays.empty()
        for _, events in search.observe_backwards(int(unasked.time.max())):
            found = concatenate([found, events.at(np.isin(events.subject, unasked.subject))])
            if np.isin(unasked.subject, found.subject[found.version == 0]).all():
                break

        originals = found.at(
            ~np.isin(hash_rows(found.subject, found.version), hash_rows(unasked.subject, unasked.version))
        )
        still_needed = known.events.at(np.isin(known.events.subject, versions.subject))
        self._answers[detector] = _Answers(versions.subject, concatenate([still_needed, originals]))
        return len(originals) > 0


def find_other_requests(
    storage: Storage, manifests: Sequence[Manifest], detector: Detector[Any], attributed: FindingArrays, until: Instant
) -> FindingArrays:
    """Return an `OTHER_REQUEST` for each finding whose request the flag lacks, but the lake has for the same unit."""
    findings = attributed.at(attributed.has_unknown_request)
    flags = known_flag_keys(manifests) - {detector.contract.flag_key}
    search = _UnitSearch(storage, _manifests_of(findings, manifests), detector, findings.subject, flags)

    is_found = np.zeros(len(findings), bool)
    for span in search.spans(until):
        if is_found.all():
            break
        for events in search.read(span, _REQUEST_COLUMNS):
            is_request = DictionaryColumn.encode(events["kind"]).where(lambda kind: kind == "exposure")
            is_request |= DictionaryColumn.encode(events["event"]).where(lambda name: name == UNASSIGNED_EVENT)
            requests = hash_rows(_units_of(events), hash_texts(events["user_request_id"]))
            is_found |= np.isin(findings.unit_requests, requests[is_request])

    found = findings.at(is_found)
    return replace(
        found,
        unit=found.subject,
        variation=np.full_like(found.variation, ANY_VARIATION),
        label=np.full_like(found.label, CheckResult.OTHER_REQUEST),
    )


def _manifests_of(findings: FindingArrays, manifests: Sequence[Manifest]) -> list[Manifest]:
    """Return the manifests with the units of findings. A change of topics may have moved a unit to any partition."""
    return [each for each in manifests if each.generation > 1 or each.partition in findings.partition]


def _units_of(events: pa.Table) -> Integers:
    return truncate_unit_hashes(events["unit_hash"].to_numpy().view(np.int64))


def _lowest_versions(observations: EventArrays) -> EventArrays:
    """Return the lowest version of each subject that has a version."""
    outcomes = observations.at(observations.has_versions)
    _, subject = np.unique(outcomes.subject, return_inverse=True)
    return outcomes.at(outcomes.version == min_by_group(outcomes.version, subject, len(outcomes))[subject])
