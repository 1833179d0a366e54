"""Says whether the model of a flag between tests is working as usual."""

from collections.abc import Callable, Mapping
from typing import Final, Literal, NamedTuple

from contracts.text.formatting import share
from readout.decide.explain.explanation import manual_stop, unapproved_traffic
from readout.decide.explain.rollbacks import leading_rollback, stopped_variations
from readout.format import join_names
from readout.live_result import ModelHealth, RequestSummary
from readout.result import BaseReadout
from readout.show.live_words import format_cost, format_latency
from signals.signal import HarmKind
from signals.statistics.usual import MIN_HOURS


class Measure(NamedTuple):
    """A figure that is compared with its usual range."""

    title: str
    format: Callable[[float], str]
    of: Callable[[RequestSummary], float | None]
    complaint: str


MEASURES: Final[Mapping[HarmKind, Measure]] = {
    "unusable": Measure("Unusable answers", share, lambda summary: summary.unusable_share, "failing more often"),
    "slow": Measure("Median latency", format_latency, lambda summary: summary.latency_ms, "slower"),
    "expensive": Measure("Mean cost per request", format_cost, lambda summary: summary.cost, "more expensive"),
}


class HealthVerdict(NamedTuple):
    """The answer, as a headline and a sentence."""

    status: Literal["usual", "unusual", "unknown"]
    headline: str
    reason: str


def is_stopped(readout: BaseReadout) -> bool:
    """Return whether a rollback is the news, and no candidate is still being tested."""
    is_rolled_back = leading_rollback(readout) and readout.next_steps.keys() <= stopped_variations(readout)
    return bool(is_rolled_back or manual_stop(readout))


def is_between_tests(readout: BaseReadout) -> bool:
    """Return whether one variation has all users: before a release, at 100%, after a stop or after a finish."""
    has_failed_rollback = any(rollback.status == "still_exposed" for rollback in readout.rollbacks)
    if unapproved_traffic(readout) or has_failed_rollback:
        return False
    if is_stopped(readout):
        return True
    if readout.model_health is None or readout.model_health.variation in stopped_variations(readout):
        return False
    if not readout.states and not readout.release:
        return bool(readout.why_no_comparison)
    return readout.state in {None, "offline", "decision", "cleanup"}


def health_verdict(readout: BaseReadout) -> HealthVerdict | None:
    """Say whether the model that has all users works as usual; None during a test."""
    health = readout.model_health
    if health is None or not is_between_tests(readout) or health.variation in stopped_variations(readout):
        return None
    name = health.model or health.variation

    signals = [signal for signal in readout.signals if signal.holds_release and signal.variation == health.variation]
    if any(signal.severity == "severe" and not signal.unusual for signal in signals):
        return HealthVerdict("unusual", f"{name} is not working as usual", "A rollback rule has fired.")
    if complaints := [MEASURES[signal.unusual].complaint for signal in signals if signal.unusual]:
        return HealthVerdict("unusual", f"{name} is {join_names(complaints)} than usual", "")

    if reason := _why_unknown(readout):
        return HealthVerdict("unknown", f"The health of {name} is unknown", reason)
    last_hour = readout.right_now.variations[health.variation] if readout.right_now else None
    return _compare_with_baseline(name, health, last_hour)


def _compare_with_baseline(name: str, health: ModelHealth, last_hour: RequestSummary | None) -> HealthVerdict:
    if not health.usual:
        # The baseline leaves out the current and the previous hour.
        reason = f"Its normal error rate, latency and cost are known after about {MIN_HOURS + 2} hours of traffic."
        return HealthVerdict("unknown", f"Collecting a baseline for {name}", reason)

    above = [
        kind for kind, usual in health.usual.items() if last_hour and (MEASURES[kind].of(last_hour) or 0) > usual.limit
    ]
    if above:
        headline = f"{name} may be {join_names(MEASURES[kind].complaint for kind in above)} than usual"
        return HealthVerdict("unknown", headline, "The last hour is over its limit, but no signal is open.")
    return HealthVerdict("usual", f"{name} is working as usual", "The last hour is within the limits of its last week.")


def _why_unknown(readout: BaseReadout) -> str:
    health = readout.model_health
    if readout.pipeline_problem:
        return f"{readout.pipeline_problem.title}."
    if health is None or health.rule is None:
        return "Add the rule gross_harm to rollbackWhen, so that workers collect a baseline."
    if not readout.right_now or health.variation not in readout.right_now.variations:
        return "It has had no request in the last hour."
    return ""
