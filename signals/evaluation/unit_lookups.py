"""Looks up events of single units in the lake, which a rule needs but does not have in memory."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, cast

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents
from signals.rules.detector import Detector, columns_of_all
from signals.unit_values.findings import FindingArrays, release_start
from signals.unit_values.observations import EventArrays, concatenate
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import DictionaryColumn, Integers
from sinks.storage import Storage
from unit_metrics.kernel.arrays import hash_rows, min_by_group
from unit_metrics.kernel.event_rows import truncate_unit_hashes
from unit_metrics.kernel.spans import TimeSpan

_SEARCHED_DAYS: Final = (2, 8, 32, 128, 512)
_MAX_SEARCHED_ROWS: Final = 20_000_000
"""A search goes back in these steps. It delays a signal, so it takes no step after this many rows."""


@dataclass(frozen=True, slots=True)
class _Answers:
    """What was found for a rule."""

    questions: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The subjects or findings that were looked up."""
    events: EventArrays = field(default_factory=EventArrays.empty)


@dataclass(slots=True)
class _UnitSearch:
    """Reads what a rule observes of some units."""

    storage: Storage
    manifests: Sequence[Manifest]
    detector: Detector[Any]
    units: Integers
    searched_rows: int = 0

    def read_backwards(self, until: Instant) -> Iterator[tuple[TimeSpan, EventArrays]]:
        """Yield ever earlier spans with their observations, as long as the search has not read too many rows."""
        for searched_days, days in pairwise((0, *_SEARCHED_DAYS)):
            span = TimeSpan(until - days * DAY, until - searched_days * DAY)
            yield span, concatenate([self.detector.observe_nothing(), *self._read(span)])
            if self.searched_rows > _MAX_SEARCHED_ROWS:
                return

    def _read(self, span: TimeSpan) -> Iterator[EventArrays]:
        """Yield the observations in a span, and possibly some later observations."""
        contract = self.detector.contract
        flags = {contract.flag_key: contract.window_us}
        wanted = EventFilter(span.since, columns_of_all([self.detector]), flags, flags, span.until)
        reader = NewEvents(self.storage, wanted, sample=self._select, wants_file=self._has_units)
        for _, events in reader.read(self.manifests):
            yield self.detector.observe(events)

    def _has_units(self, source: str, keys: Iterable[pa.Table]) -> bool:
        return any(len(self._select(source, events)) for events in keys)

    def _select(self, source: str, events: pa.Table) -> pa.Table:
        self.searched_rows += len(events)
        is_wanted = np.isin(truncate_unit_hashes(events["unit_hash"].to_numpy().view(np.int64)), self.units)
        if source != UNIT_EVENTS_SOURCE:
            is_wanted &= DictionaryColumn.encode(events["flag_key"]).where(self.detector.contract.flag_key.__eq__)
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

        # A change of topics may have moved a unit to another partition.
        relevant = [each for each in manifests if each.generation > 1 or each.partition in unasked.partition]
        search = _UnitSearch(self._storage, relevant, detector, unasked.subject)
        start = release_start(detector.contract, int(unasked.rank.min()))
        found = FindingArrays.empty()
        for span, events in search.read_backwards(until):
            found = concatenate([found, cast("FindingArrays", events.at(events.is_exposure))])
            open_requests = unasked.request[
                np.isin(unasked.subject, found.unit) & ~np.isin(unasked.request, found.request)
            ]
            if span.since <= start and not open_requests.any():
                break

        still_needed = known.events.at(np.isin(known.events.unit, findings.subject))
        self._answers[detector] = _Answers(questions, concatenate([still_needed, found]))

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

        search = _UnitSearch(self._storage, manifests, detector, unasked.unit)
        found = EventArrays.empty()
        for _, events in search.read_backwards(int(unasked.time.max())):
            found = concatenate([found, events.at(np.isin(events.subject, unasked.subject))])
            if np.isin(unasked.subject, found.subject[found.version == 0]).all():
                break

        originals = found.at(
            ~np.isin(hash_rows(found.subject, found.version), hash_rows(unasked.subject, unasked.version))
        )
        still_needed = known.events.at(np.isin(known.events.subject, versions.subject))
        self._answers[detector] = _Answers(versions.subject, concatenate([still_needed, originals]))
        return len(originals) > 0


def _lowest_versions(observations: EventArrays) -> EventArrays:
    """Return the lowest version of each subject that has a version."""
    outcomes = observations.at(observations.has_versions)
    _, subject = np.unique(outcomes.subject, return_inverse=True)
    return outcomes.at(outcomes.version == min_by_group(outcomes.version, subject, len(outcomes))[subject])
