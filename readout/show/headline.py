"""Chooses what a readout says first, on the terminal and on the pages: harm that goes on, or else the next step."""

from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple

from contracts.text.formatting import share
from readout.decide.explain import explanation
from readout.decide.explain.pauses import stops_harm
from readout.decide.explain.rollbacks import leading_rollback, stopped_variations
from readout.format import clock_time, join_names
from readout.live_result import Outage
from readout.observed import FAILURE_RATE, FALLBACK_RATE
from readout.result import STOP_STEPS, BaseReadout
from readout.show.health_words import health_verdict, is_stopped
from readout.show.incidents import ReadoutIncident, ongoing_incidents

_COMPLAINTS: Final[Mapping[str | None, str]] = {FAILURE_RATE: "is failing", FALLBACK_RATE: "falls back too often"}
"""By the subject of a rule."""


class OngoingHarm(NamedTuple):
    """Harm that no rollback has stopped. `text` has the figures that no open signal gives."""

    title: str
    variations: Collection[str | None]
    text: str = ""
    incident_id: str | None = None


def headline(readout: BaseReadout) -> str:
    """Return the harm that goes on, or else the next step. Between tests, without either, return the model's health."""
    if harm := ongoing_harm(readout):
        return harm.title

    verdict = health_verdict(readout)
    has_news = readout.next_step or is_stopped(readout) or explanation.decided_release(readout)
    has_baseline = readout.model_health and readout.model_health.usual
    is_new_flag = explanation.first_stage_ready(readout) and not has_baseline
    is_between_tests = not has_news and not is_new_flag
    if verdict and is_between_tests:
        return verdict.headline
    return explanation.headline(readout)


def step_headline(readout: BaseReadout) -> str:
    """Return the next step. Below harm that the step does not stop, it must not read as advice on that harm."""
    step = explanation.headline(readout)
    if readout.silence and readout.next_step not in STOP_STEPS and not explanation.decided_release(readout):
        return "Automatic steps wait until the exposures are back"
    goes_on = readout.next_step and not stops_harm(readout) and not explanation.decided_release(readout)
    return f"Apart from that: {step}" if goes_on and ongoing_harm(readout) and step != headline(readout) else step


def ongoing_harm(readout: BaseReadout) -> OngoingHarm | None:
    """Return the most urgent harm: a failed rollback, a silence, an outage, an unusual model, or an incident."""
    rollback = leading_rollback(readout)
    if rollback and rollback.status == "still_exposed":
        return OngoingHarm(explanation.headline(readout), [rollback.variation])

    if problem := readout.silence:
        return OngoingHarm(problem.title, [], f"{problem.impact} {problem.fix}")

    stopped = _stopped(readout)
    outages = readout.right_now.outages if readout.right_now else {}
    if failing := {name: outage for name, outage in outages.items() if name not in stopped}:
        return describe_outages(failing, readout.now, partial(_name, readout))

    verdict = health_verdict(readout)
    if verdict and verdict.status == "unusual" and readout.model_health:
        return OngoingHarm(verdict.headline, [readout.model_health.variation], verdict.reason)

    incidents = [incident for incident in ongoing_incidents(readout) if incident.main_signal.variation not in stopped]
    harmful = [incident for incident in incidents if incident.is_harmful]
    harmful += [incident for incident in incidents if incident.recurs]
    return _describe_incident(readout, harmful[0]) if harmful else None


def describe_outages(outages: Mapping[str, Outage], now: datetime, name_of: Callable[[str], str] = str) -> OngoingHarm:
    """Describe the variations whose newest requests get no answer, whether or not a rule has fired."""
    lost = sum(outage.without_answer for outage in outages.values())
    requests = sum(outage.requests for outage in outages.values())
    subject = f"{join_names(map(name_of, outages))} {'is' if len(outages) == 1 else 'are'}"
    sentences = [
        f"Since {clock_time(outage.since, now)} UTC, {outage.without_answer:,} of {name}'s {outage.requests:,} "
        "requests have got no usable answer."
        for name, outage in outages.items()
    ]
    return OngoingHarm(f"{subject} failing {share(lost / requests)} of requests", [*outages], " ".join(sentences))


def _stopped(readout: BaseReadout) -> set[str | None]:
    """Return the variations that the responder or a step of the plan has rolled back."""
    stopped = stopped_variations(readout)
    if readout.release and (stop := explanation.manual_stop(readout)) and not stop.is_pending:
        stopped.add(readout.release.candidate)
    return stopped


def _describe_incident(readout: BaseReadout, incident: ReadoutIncident) -> OngoingHarm:
    signal = incident.main_signal
    name = _name(readout, signal.variation) if signal.variation else "This flag"
    title = f"{name} {_COMPLAINTS.get(signal.subject, 'is causing harm')}"
    if incident.is_harmful:
        return OngoingHarm(title, [signal.variation])

    text = f"The incident has had {len(incident.signals)} signals, and none is open now. The last: {signal.summary}."
    return OngoingHarm(f"{title}, on and off", [signal.variation], text, incident.id)


def _name(readout: BaseReadout, variation: str) -> str:
    """Return a variation's name, or between tests its model."""
    health = readout.model_health
    if health and health.model and health.variation == variation and health_verdict(readout):
        return health.model
    return variation
