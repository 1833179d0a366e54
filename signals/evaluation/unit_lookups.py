"""Looks up events of single units in the lake, which a rule needs but does not have in memory."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents
from signals.rules.detector import Detector, columns_of_all
from signals.rules.severe_issue import attribute_reports
from signals.unit_values.observations import EventArrays, concatenate
from signals.unit_values.sliding import LOOKBACK
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import DictionaryColumn, Integers
from sinks.storage import Storage
from unit_metrics.kernel.arrays import hash_rows, min_by_group
from unit_metrics.kernel.event_rows import ANY_VARIATION, truncate_unit_hashes
from unit_metrics.kernel.spans import TimeSpan

_SEARCHED_DAYS: Final = (2, 8, 32, 128, 512)
_MAX_SEARCHED_ROWS: Final = 20_000_000
"""A search for originals goes back in these steps. It delays a signal, so it takes no step after this many rows."""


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

    def read(self, span: TimeSpan) -> Iterator[EventArrays]:
        """Yield the observations in a span, and possibly some later observations."""
        contract = self.detector.contract
        flags = {contract.flag_key: contract.window_us}
        wanted = EventFilter(span.since, columns_of_all([self.detector]), flags, flags, span.until)
        for _, events in NewEvents(self.storage, wanted, sample=self._select).read(self.manifests):
            yield self.detector.observe(events)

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
        self, detector: Detector[Any], observations: EventArrays, manifests: Sequence[Manifest], until: Instant
    ) -> None:
        """Look up the exposures behind findings without a flag, for a rule that has only a sample of the units."""
        reports = attribute_reports(observations)
        reports = reports.at((reports.variation == ANY_VARIATION) & (reports.time < until))
        questions = hash_rows(reports.subject, reports.rank)
        known = self._answers.get(detector, _Answers())
        unasked = reports.at(~np.isin(questions, known.questions))
        if not len(unasked):
            return

        search = _UnitSearch(self._storage, manifests, detector, unasked.subject)
        found = concatenate([known.events, *search.read(TimeSpan(int(unasked.rank.min()) - LOOKBACK, until))])
        self._answers[detector] = _Answers(
            questions, found.at(found.is_exposure & np.isin(found.unit, reports.subject))
        )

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
        latest = int(unasked.time.max())
        found = EventArrays.empty()
        for days, searched_days in zip(_SEARCHED_DAYS, (0, *_SEARCHED_DAYS), strict=False):
            for events in search.read(TimeSpan(latest - days * DAY, latest - searched_days * DAY)):
                found = concatenate([found, events.at(np.isin(events.subject, unasked.subject))])
            is_complete = np.isin(unasked.subject, found.subject[found.version == 0]).all()
            if is_complete or search.searched_rows > _MAX_SEARCHED_ROWS:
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
