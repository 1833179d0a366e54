"""The owner of a release: reads the readout every morning, changes the flag service, and edits the flag file."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, Literal

from benchmarks.releases.plan import Plan
from benchmarks.releases.rollout import Rollout, flag_file
from benchmarks.releases.scenario import DECISION_DAY, TEST_DAY, Scenario
from contracts.flag_files.fields import State

Json = Mapping[str, Any]

Ending = Literal["default", "control", "rolled_back"]

STOPS: Final = ("pause", "exclude_segment", "roll_back")

_CANARY_SHARE: Final = 0.1
_EXPANDED_SHARE: Final = 0.8
_RAMP_DAYS: Final = 2
"""Days at the first share of the test, before 50/50."""
_PATIENCE: Final = 4
"""Pauses in a row after which the owner gives up and rolls back."""
_EARLY_DAYS: Final = 0.25
_LATE_DAYS: Final = {"late": 1, "very_late": 2}


class Owner:
    """Follows `next_step`. While that says to continue, the owner keeps to the calendar of the release."""

    def __init__(self, scenario: Scenario, plan: Plan) -> None:
        self._scenario = scenario
        self._plan = plan
        self._decisions = [Rollout(0, "internal", 1.0)]
        self._pauses = 0
        self._offline: tuple[float, float] | None = None
        self._share_before_incident: float | None = None
        self.ending: Ending | None = None

    @property
    def rollouts(self) -> list[Rollout]:
        """What the flag service has done and will do, in order."""
        delay = _EARLY_DAYS if self._scenario.editing == "early" else 0
        first, *later = self._decisions
        return [first, *(replace(rollout, since=rollout.since + delay) for rollout in later)]

    def flag_file(self, day: int) -> str:
        """Return the text that the flag file has on a day."""
        delay = _LATE_DAYS.get(self._scenario.editing, 0)
        written = [rollout for rollout in self._decisions if rollout.since <= max(day - delay, 0)]
        return flag_file(self._scenario, self._plan, written[-1], self._states(written), day - delay)

    def follow(self, day: int, readout: Json) -> None:
        """Act on the readout of a day."""
        current = self._decisions[-1]
        wanted = self._next_rollout(day, current, readout)
        if wanted != current:
            self._decisions.append(replace(wanted, since=day))

    def _next_rollout(self, day: int, current: Rollout, readout: Json) -> Rollout:
        step = readout["next_step"]
        self._pauses = self._pauses + 1 if step in STOPS else 0

        if step == "roll_back" or self._pauses >= _PATIENCE:
            self.ending = "rolled_back"
            return replace(current, share=0.0)
        if step == "make_default":
            self.ending = "default"
            return replace(current, state="cleanup", share=1.0)
        if step == "keep_control":
            self.ending = "control"
            return replace(current, state="cleanup", share=0.0)

        if self._share_before_incident is not None:
            current = replace(current, share=self._share_before_incident)
            self._share_before_incident = None
        if step in STOPS:
            return self._repair(day, current, readout)
        if day == self._scenario.incident_day and current.state == "ab":
            self._share_before_incident = current.share
            return replace(current, share=0.0)
        return self._advance(day, current, step)

    def _repair(self, day: int, current: Rollout, readout: Json) -> Rollout:
        """Keep the share, exclude the segments that are harmed, and declare a feed's outage once it is over."""
        fault = self._scenario.feed_fault
        if fault and fault.end <= day:
            self._offline = (fault.start, fault.end)

        if readout["next_step"] != "exclude_segment":
            return current
        harmed = {harm["value"] for harm in readout["harms"] if harm["kind"] == "segment"}
        return replace(current, excluded=tuple(sorted({*current.excluded, *harmed})))

    def _advance(self, day: int, current: Rollout, step: str | None) -> Rollout:
        """Return the next stage of a release that nothing has stopped."""
        if current.state == "internal" and (step == "start_canary" or day >= TEST_DAY - 1):
            return replace(current, state="canary", share=_CANARY_SHARE)
        if current.state == "canary" and (step == "start_test" or day >= TEST_DAY):
            return replace(current, state="ab", share=self._scenario.first_share)
        return self._ramp(day, current, step) if current.state == "ab" else current

    def _ramp(self, day: int, current: Rollout, step: str | None) -> Rollout:
        """Return the next stage of the A/B test. It ends after two expansions, or on the decision date."""
        if step == "expand" and current.share == _EXPANDED_SHARE:
            return replace(current, state="decision", share=self._scenario.last_share)
        if day >= DECISION_DAY:
            return replace(current, state="decision")
        if step == "expand":
            return replace(current, share=_EXPANDED_SHARE)
        if current.share < 0.5 and day >= current.since + _RAMP_DAYS:
            return replace(current, share=0.5)
        return current

    def _states(self, written: list[Rollout]) -> list[tuple[float, State]]:
        """Return the day on which each state begins, with the outage that the owner has declared."""
        begins: dict[State, float] = {}
        for rollout in written:
            begins.setdefault(rollout.state, rollout.since)
        states = [(day, state) for state, day in begins.items()]
        if self._offline is None:
            return states

        start, end = self._offline
        before = [(day, state) for day, state in states if day < start]
        after = [(day, state) for day, state in states if day > end]
        _, resumed = max((day, state) for day, state in states if day <= end)
        return [*before, (start, "offline"), (end, resumed), *after]
