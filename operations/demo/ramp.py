"""The release that the demo plays: employees, a canary, then an A/B test that ramps from 20% to 50%."""

import re
from dataclasses import dataclass
from typing import Final

from contracts.durations import HOUR, Instant
from contracts.flag_files.fields import State
from contracts.times import to_datetime


@dataclass(frozen=True, slots=True)
class RampStage:
    """A state of the release with a constant split."""

    state: State
    hours_ago: int
    share: float
    """The candidate's share of the units."""

    def start(self, now_us: Instant) -> Instant:
        """Return when the stage began."""
        return now_us - self.hours_ago * HOUR


INTERNAL: Final = RampStage("internal", hours_ago=96, share=1.0)
CANARY: Final = RampStage("canary", hours_ago=72, share=0.05)
TEST: Final = RampStage("ab", hours_ago=60, share=0.2)
RAMP: Final = RampStage("ab", hours_ago=36, share=0.5)
STAGES: Final = (INTERNAL, CANARY, TEST, RAMP)
"""The stages are short, so that the traffic is dense enough for the fallback rule: 200 units within four hours."""


def share_at(at_us: Instant, now_us: Instant) -> float:
    """Return the candidate's share at a time of the release."""
    return next(stage.share for stage in reversed(STAGES) if stage.start(now_us) <= at_us)


def with_ramp(flag_file: str, now_us: Instant, share: float) -> str:
    """Return the example flag's text with the times of these stages, and `share` as the candidate's allocation."""
    for stage in INTERNAL, CANARY, TEST:
        start = f"{to_datetime(stage.start(now_us)):%Y-%m-%dT%H:%M:%SZ}"
        # Replace the time in a line such as `{state: ab, from: 2026-06-01T00:00:00Z}`.
        flag_file = re.sub(rf"(?<=state: {stage.state}, from: )[^}}]+", start, flag_file)
    return re.sub(r"(?<=allocation: ).+", f"{{control: {1 - share:g}, candidate: {share:g}}}", flag_file)
