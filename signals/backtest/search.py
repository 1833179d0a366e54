"""Finds the strictest thresholds at which a rule would not have fired."""

from bisect import bisect_left
from functools import partial
from typing import Final

from pydantic.alias_generators import to_camel

from signals.backtest.replay import Replay
from signals.rules.missing_telemetry import MissingTelemetryDetector

_SEARCH_LOOKS: Final = 100
"""The looks for each other margin. A few are enough, because each tests all cohorts whose values may still change."""


class QuietSettingsSearch:
    """Follows the replay of a rule, with a search for each of its thresholds."""

    def __init__(self, rule: Replay) -> None:
        self._rule = rule
        parts = rule.detector.split_by_threshold()
        self._parts = [Replay(part, rule.chunks) for part in parts] if len(parts) > 1 else []
        self._searches = [*map(_BoundSearch, self._parts or [rule])]

    def advance(self, number: int, *, has_fired: bool) -> None:
        """Include the chunk that the rule has just watched. `has_fired` is about that chunk."""
        for part in self._parts:
            if has_fired and not part.has_fired:
                part.watch(number)
        for search in self._searches:
            search.advance(number)

    def result(self) -> tuple[float | None, dict[str, float | None]]:
        """Return the strictest quiet value of the main threshold, and of each setting if the rule has several.

        A rule that has fired gets only the settings that must change, such as `latencyFactor` for a slow candidate.
        """
        rule = self._rule
        if rule.most_units < rule.detector.scale().units:
            return None, {}
        if not self._parts:
            return self._searches[0].result(), {}

        settings = {}
        for part, search in zip(self._parts, self._searches, strict=True):
            if part.has_fired if rule.has_fired else search.most_units:
                settings[to_camel(part.detector.bound_field)] = search.result()
        needs_several = rule.has_fired and len(settings) > 1
        return None if needs_several else settings.get(to_camel(rule.detector.bound_field)), settings


class _BoundSearch:
    """Keeps the strictest value of one threshold that has been quiet so far.

    For example, a binary search in the first chunk finds that 3% is quiet. Later chunks try only 3%, until that fires.
    The search then continues among the higher values.
    """

    def __init__(self, rule: Replay) -> None:
        self._rule = rule
        self._scale = rule.detector.scale()
        self._trials: dict[float, Replay] = {}
        self._index = 0
        # A short `for` is quiet where it has too few units, so it says nothing about the longer ones.
        self._is_monotonic = not isinstance(rule.detector, MissingTelemetryDetector)

    @property
    def most_units(self) -> int:
        return max(replay.most_units for replay in (self._rule, *self._trials.values()))

    def advance(self, number: int) -> None:
        bounds = self._scale.bounds
        is_quiet = partial(self._is_quiet, number)
        is_due = self._is_monotonic or number == len(self._rule.chunks) - 1
        if not is_due or self._index == len(bounds):
            return
        if not is_quiet(bounds[self._index]) or (not self._is_monotonic and self.result() is None):
            self._index = bisect_left(bounds, True, self._index, key=is_quiet)  # noqa: FBT003

    def result(self) -> float | None:
        """Return the threshold; None if there is none. A rule without enough units is quiet too, but guards nothing."""
        if self._index == len(self._scale.bounds):
            return None
        bound = self._scale.bounds[self._index]
        most_units = self.most_units if self._is_monotonic else self._trials[bound].most_units
        return bound if most_units >= self._scale.units else None

    def _is_quiet(self, number: int, bound: float) -> bool:
        """Return whether the rule with this threshold is quiet up to the end of a chunk."""
        detector = self._rule.detector
        if bound == detector.bound:
            return not self._rule.has_fired
        if bound not in self._trials:
            variant = detector.with_rule(**{detector.bound_field: bound})
            self._trials[bound] = Replay(variant, self._rule.chunks, _SEARCH_LOOKS)

        trial = self._trials[bound]
        while trial.next_chunk <= number and not trial.has_fired:
            trial.watch(trial.next_chunk if trial.learns else number)
        return not trial.has_fired
