"""Compares the latest exposures of a release with what each route is allowed. Pure."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import EVERYONE, NOBODY, Split
from readout.decide.release.excess import UnitExposure, find_excess
from readout.release_result import GroupTraffic
from responder.traffic.answers import find_failing, find_replacement

_MAX_VARIATIONS: Final = 10
"""Only the most frequent variations are checked, since refused exposures may have any names."""


@dataclass(frozen=True, slots=True)
class ReleaseTraffic:
    """What the exposures of a flag showed at a visit. All maps are by variation."""

    counts_from: Mapping[str, int]
    """After a reduction, exposures count only once services have had time to follow."""
    watched_since: Instant
    granted: Mapping[str, Split]
    served: Mapping[str, Split] = field(default_factory=dict)
    excess: Mapping[str, Sequence[GroupTraffic]] = field(default_factory=dict)
    """The groups of users in which a variation has far more than its allowed share."""
    excess_since: Mapping[str, Instant] = field(default_factory=dict)
    seen: Collection[str] = ()
    """The variations that a unit has got whom the flag file does not exclude."""
    replacements: Mapping[str, str] = field(default_factory=dict)
    """The model that answers in place of the variation's own model."""
    failing: Sequence[str] = ()
    """The variations that mostly fail since a recent stop has sent users to them."""

    @classmethod
    def at_start(cls, flag: PlannedFlag, grace: Duration, now: Instant) -> ReleaseTraffic:
        """Return the state of a responder that has just started, perhaps just after a reduction."""
        counts_from = {}
        for step in flag.step_log.taken:
            reduced = step.control if step.stage else step.candidate
            counts_from[reduced] = max(now, step.settled_us + grace)
        return cls(counts_from, now, flag.granted)

    def updated(
        self,
        flag: PlannedFlag,
        served: Mapping[str, Split] | None,
        units: Sequence[UnitExposure],
        grace: Duration,
        now: Instant,
    ) -> ReleaseTraffic:
        """Return the state after a visit. `served` is what the flag service reports, if it can be read."""
        served = self.served if served is None else served
        reduced = _reduced(self.granted, flag.granted) | _reduced(self.served, served)
        counts_from = {**self.counts_from, **dict.fromkeys(reduced, now + grace)}

        stop = flag.step_log.stop
        if stop and flag.step_log.state == "stopping":  # its rollback watches that variation
            counts_from[stop.candidate] = max(counts_from.get(stop.candidate, 0), now + 1)

        # Readouts tell old conversations from new users only among the exposures since the last step.
        if last_step := flag.step_log.last_taken:
            for name in flag.reduced_variations:
                counts_from[name] = max(counts_from.get(name, self.watched_since), last_step.since_us)

        excess = {}
        seen = set()
        replacements = {}
        unit_counts = Counter(unit.variation for unit in units)
        for name, _ in unit_counts.most_common(_MAX_VARIATIONS):
            allowed = flag.allowed.get(name, NOBODY)
            since = max(counts_from.get(name, self.watched_since), now - HOUR)
            counted = [unit for unit in units if unit.began_at >= since]
            if allowed.serves_candidate and (model := find_replacement(counted, name)):
                replacements[name] = model

            is_pinned = name != flag.candidate and name in served and name in flag.step_log.controls
            if allowed == EVERYONE or is_pinned:
                continue
            if groups := find_excess(counted, name, allowed, now):
                excess[name] = groups
            if any(unit.variation == name and not unit.is_excluded for unit in counted):
                seen.add(name)

        return ReleaseTraffic(
            counts_from=counts_from,
            watched_since=self.watched_since,
            granted=flag.granted,
            served=served,
            excess=excess,
            excess_since={name: self.excess_since.get(name, now) for name in excess},
            seen=seen,
            replacements=replacements,
            failing=_failing_since_stop(flag, units, now),
        )


def _reduced(before: Mapping[str, Split], after: Mapping[str, Split]) -> set[str]:
    """Return the variations that have lost users."""
    return {name for name, audience in before.items() if name not in after or audience.exceeds(after[name])}


def _failing_since_stop(flag: PlannedFlag, units: Sequence[UnitExposure], now: Instant) -> list[str]:
    """Return the other variations that mostly fail, if the last step has stopped the candidate within a day."""
    stop = flag.step_log.last_taken
    if stop is None or stop.kind != "stop":
        return []
    if stop.candidate != flag.candidate or now - stop.settled_us > DAY:
        return []
    since = max(stop.settled_us, now - HOUR)
    return find_failing(unit for unit in units if unit.began_at >= since and unit.variation != flag.candidate)
