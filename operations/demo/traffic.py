"""Generates synthetic events and endless traffic for a flag. The traffic is healthy unless harm is injected.

Random numbers and times are arguments, so the same arguments give the same bytes.

The demo's candidate is worse than control but can look better. A quarter of the units are hard: few of them are
resolved by any model. On half of these the candidate's model times out, and control's route answers instead. Excluding
the units with a fallback leaves the candidate mostly easy units, which is selection bias.
"""

import hashlib
import heapq
import json
import math
import random
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from contracts.durations import Instant
from contracts.flag_files.fields import GuardrailRule
from contracts.flags import Contract, Metric, Route
from contracts.times import format_time
from operations.publishing import SyntheticMessage

SYNTHETIC_PREFIX: Final = "synthetic_"
"""Begins each unit ID of `LiveTraffic`. That marks its events, and also their facts and exported rows."""

_HARD_SHARE: Final = 0.25
"""Share of hard units."""
_TIMEOUT_SHARE: Final = 0.55
"""Share of hard units on which the candidate's model times out."""
_HARD_RESOLVED: Final = 0.25
_REOPENED: Final = "ticket_reopened"
"""The event that the ticket system reports. That system does not know the flag."""


@dataclass(frozen=True, slots=True)
class AnswerQuality:
    """The quality, latency and cost of a variation's answers."""

    easy_resolved: float = 0.78
    """Share of easy units that it resolves."""
    latency_ms: float = 1_450
    """The median latency."""
    cost: float = 0.011
    """The median cost."""
    reopened: float = 0.05
    """Share of units whose ticket is opened again."""


GOOD: Final = AnswerQuality()
WORSE: Final = AnswerQuality(easy_resolved=0.75, latency_ms=1_650, cost=0.014, reopened=0.1)
"""The candidate of the demo."""

RESOLVED: Final = {
    variation: quality.easy_resolved * (1 - _HARD_SHARE) + _HARD_RESOLVED * _HARD_SHARE
    for variation, quality in (("control", GOOD), ("candidate", WORSE))
}
"""The true share of units that each variation of the demo resolves."""

HarmName = Literal["fallbacks", "failures", "latency", "quality", "cost", "segment", "unsafe", "silence"]

_HARMED_SHARE: Final = 0.3
"""Share of units with a fallback, or with a call that fails."""
_UNSAFE_SHARE: Final = 0.01
"""Share of units with a confirmed severe guardrail event."""
_LATENCY_FACTOR: Final = 3
_HARMED_SEGMENT: Final = ("plan", "enterprise")
_COST_FACTOR: Final = 1.5
_MISHAP_SHARE: Final = 0.11  # the value of a proportion that should decrease, such as corrections by a person
_OUTCOME_SHARE: Final = 0.8  # of live exposures that are followed by an outcome or a guardrail event
_GUARDRAIL_SHARE: Final = 0.04  # of these events that are guardrail events
_FAULT_SHARE: Final = 0.01  # of live events that have a fault
_DUPLICATE_SHARE: Final = 0.002  # of live events that are published twice
_POORLY_RESOLVED: Final = 0.3


class EventFactory:
    """Builds the JSON bodies of one flag's events, with plausible values for its metrics."""

    def __init__(self, rng: random.Random, contract: Contract, candidate_quality: AnswerQuality = GOOD) -> None:
        """Use the contract's names and routes. `candidate_quality` applies to all variations but control."""
        self._rng = rng
        self._candidate_quality = candidate_quality
        self.contract = contract
        self.unit_name = (contract.assignment_unit or "unit").removesuffix("_id")
        self._metrics: dict[str, list[Metric]] = {}
        for metric in contract.fact_metrics:
            if metric.event != _REOPENED:
                self._metrics.setdefault(metric.event, []).append(metric)

        experiment = contract.experiment
        self.allocation = (experiment.allocation if experiment else None) or dict.fromkeys(contract.variations, 1.0)

    def variation(self, unit: str) -> str:
        """Return the variation that the flag assigns, always the same for a unit."""
        stable = random.Random(f"{self.contract.flag_key} {unit}")  # noqa: S311  # an assignment, not a secret
        return stable.choices([*self.allocation], [*self.allocation.values()])[0]

    def exposure(self, unit: str, variation: str, at_us: Instant) -> dict[str, Any]:
        """Return an exposure with the variation's route in the contract."""
        route = self.contract.variations[variation]
        eligible = self.contract.eligible_segment
        return self._event("ai_model_route_exposure", unit, variation, at_us) | {
            "assignmentUnit": self.unit_name,
            "modelRoute": route.model_route or "unnamed",
            "promptVersion": route.prompt_version or "unnamed",
            "retrievalProfile": route.retrieval_profile or "unnamed",
            "fallbackUsed": False,
            "attributes": _traits(unit).attributes,
            "segments": [eligible] if eligible else [],
        }

    def fallback(self, unit: str, variation: str) -> dict[str, Any]:
        """Return the fallback fields for this unit's exposures; empty unless its model times out."""
        return self.fallback_fields() if variation == "candidate" and _traits(unit).times_out else {}

    def fallback_fields(self) -> dict[str, Any]:
        """Return the fields of an exposure that fell back to control's route."""
        control = self.contract.variations.get(self.contract.control or "", Route())
        return {"modelRoute": control.model_route or "unnamed", "fallbackUsed": True, "reason": "model timed out"}

    def outcome(self, unit: str, variation: str, at_us: Instant) -> dict[str, Any]:
        """Return an outcome with a value for each metric of one of the contract's outcome events."""
        event = self._rng.choice(list(self._metrics)) if self._metrics else "outcome"
        return self._outcome(event, unit, variation, at_us)

    def all_outcomes(self, unit: str, variation: str, at_us: Instant) -> list[dict[str, Any]]:
        """Return one outcome for each of the contract's outcome events."""
        return [self._outcome(event, unit, variation, at_us) for event in self._metrics]

    def _outcome(self, event: str, unit: str, variation: str, at_us: Instant) -> dict[str, Any]:
        """Return an outcome of this name, with a random value for each metric that reads it."""
        values = {
            metric.field: self._value(metric, unit, variation)
            for metric in self._metrics.get(event, ())
            if metric.field
        }
        return self._event(event, unit, variation, at_us) | values

    def ticket_event(self, unit: str, variation: str, at_us: Instant) -> dict[str, Any] | None:
        """Return the ticket system's event, which names no flag, if this unit's ticket is reopened."""
        stable = random.Random(f"ticket of {unit}")  # noqa: S311  # not a secret
        if stable.random() >= self._quality(variation).reopened:
            return None
        event_id = f"{stable.getrandbits(64):016x}"
        return {"event": _REOPENED, "eventId": event_id, "unitId": unit, "timestamp": format_time(at_us)}

    def guardrail(self, unit: str, variation: str, at_us: Instant) -> dict[str, Any]:
        """Return a warning, or a check that has passed."""
        name, severity = self._rng.choice(
            (("slow_answer", "warning"), ("off_topic", "info"), ("unsafe_answer", "info"))
        )
        issue = {"guardrail": name, "value": severity != "info", "severity": severity, "confirmed": False}
        return self._event("ai_guardrail", unit, variation, at_us) | issue

    def _event(self, event: str, unit: str, variation: str, at_us: Instant) -> dict[str, Any]:
        """Return the fields that all events of the flag have."""
        return {
            "event": event,
            "eventId": f"{self._rng.getrandbits(64):016x}",
            "flagKey": self.contract.flag_key,
            "unitId": unit,
            "variation": variation,
            "timestamp": format_time(at_us),
        }

    def _quality(self, variation: str) -> AnswerQuality:
        return GOOD if variation == self.contract.control else self._candidate_quality

    def _value(self, metric: Metric, unit: str, variation: str) -> bool | float:
        """Return a random value that suits the metric: a success, a rare mishap, a latency or a cost."""
        rng = self._rng
        quality = self._quality(variation)
        if _is_success(metric):
            return rng.random() < (_HARD_RESOLVED if _traits(unit).is_hard else quality.easy_resolved)
        if metric.kind == "proportion":
            return rng.random() < _MISHAP_SHARE
        if metric.kind == "quantile" or metric.measured_in == "ms":
            return round(rng.lognormvariate(math.log(quality.latency_ms), 0.4))
        return round(rng.lognormvariate(math.log(quality.cost), 0.3), 4)


class _UnitTraits(NamedTuple):
    """The properties that are the same in all events of a unit."""

    attributes: dict[str, str]
    is_hard: bool
    times_out: bool
    """Whether the candidate's model times out."""


def _traits(unit: str) -> _UnitTraits:
    """Return a unit's random properties. They are seeded by its ID, so they are the same in each call."""
    stable = random.Random(unit)  # noqa: S311  # not a secret
    locale = stable.choice(("en-GB", "en-US", "de-DE", "fr-FR", "ja-JP"))
    plan = stable.choice(("team", "team", "business", "enterprise"))
    is_hard = stable.random() < _HARD_SHARE
    return _UnitTraits({"locale": locale, "plan": plan}, is_hard, is_hard and stable.random() < _TIMEOUT_SHARE)


def encode(body: Mapping[str, Any]) -> bytes:
    """Return the JSON of a body, compact, UTF-8."""
    return json.dumps(body, separators=(",", ":"), ensure_ascii=False).encode()


@dataclass(frozen=True, slots=True)
class PlantedHarm:
    """Harm that affects all variations except control, starting at an event time."""

    name: HarmName
    begins_us: Instant


class LiveTraffic:
    """Generates endless traffic: new units are exposed to a flag, and most have an outcome some seconds later.

    Control and the other variations answer equally well. About one event in a hundred has a fault.
    """

    def __init__(self, rng: random.Random, contracts: Iterable[Contract], harm: PlantedHarm | None = None) -> None:
        """Draw everything but the times from `rng`."""
        self._rng = rng
        self._factories = [EventFactory(rng, contract) for contract in contracts]
        self._harm = harm
        # A heap of (due time, tie-breaker, factory, unit, variation).
        self._planned_follow_ups: list[tuple[int, int, EventFactory, str, str]] = []
        self._count = 0

    def messages_at(self, now_us: Instant) -> Iterator[SyntheticMessage]:
        """Yield the messages of the next event: an outcome that is due, or the exposure of a new unit.

        That is usually one message, and none during a planted silence. A duplicate adds a message, and so does a
        reopened ticket.
        """
        self._count += 1
        next_due_at = self._planned_follow_ups[0][0] if self._planned_follow_ups else math.inf
        if next_due_at <= now_us:
            _, _, factory, unit, variation = heapq.heappop(self._planned_follow_ups)
            kind, body = self._follow_up_event(factory, unit, variation, now_us)
        else:
            factory = self._rng.choice(self._factories)
            unit = f"{SYNTHETIC_PREFIX}{self._rng.getrandbits(40):010x}"
            variation = factory.variation(unit)
            kind = "exposure"
            body = self._exposure(factory, unit, variation, now_us)

        if self._harm_to(factory, variation, now_us) == "silence":
            return
        has_fault = self._rng.random() < _FAULT_SHARE
        value = self._encode_with_fault(body, factory) if has_fault else encode(body)
        message = SyntheticMessage(kind, unit.encode(), value, now_us // 1_000)
        yield message
        if self._rng.random() < _DUPLICATE_SHARE:
            yield message
        if kind == "outcome" and (reopened := factory.ticket_event(unit, variation, now_us)) is not None:
            yield SyntheticMessage(kind, unit.encode(), encode(reopened), now_us // 1_000)

    def _harm_to(self, factory: EventFactory, variation: str, at_us: Instant) -> HarmName | None:
        """Return the planted harm that affects a variation at this time, if any."""
        harm = self._harm
        return harm.name if harm and variation != factory.contract.control and at_us >= harm.begins_us else None

    def _exposure(self, factory: EventFactory, unit: str, variation: str, now_us: Instant) -> dict[str, Any]:
        """Return an exposure, and plan an outcome for most units whose call does not fail."""
        harm = self._harm_to(factory, variation, now_us)
        body = factory.exposure(unit, variation, now_us)
        body["traceId"] = hashlib.blake2b(unit.encode(), digest_size=16).hexdigest()
        body["userRequestId"] = body["eventId"]  # as with the clients, the exposure is a whole request
        if harm == "failures" and self._rng.random() < _HARMED_SHARE:
            return body | {"failed": True}
        if harm == "fallbacks" and self._rng.random() < _HARMED_SHARE:
            body |= factory.fallback_fields()
        if self._rng.random() < _OUTCOME_SHARE:
            delay_s = min(self._rng.lognormvariate(math.log(20), 0.7), 300.0)  # the median is 20 s
            due_at = now_us + int(delay_s * 1_000_000)
            heapq.heappush(self._planned_follow_ups, (due_at, self._count, factory, unit, variation))
        return body

    def _follow_up_event(
        self, factory: EventFactory, unit: str, variation: str, now_us: Instant
    ) -> tuple[str, dict[str, Any]]:
        """Return the kind and body of the event that follows an exposure: an outcome, or rarely a guardrail event.

        Planted harm makes the outcome slower, dearer or worse, or adds severe guardrail events.
        """
        harm = self._harm_to(factory, variation, now_us)
        if harm == "unsafe" and self._rng.random() < _UNSAFE_SHARE:
            severe = {"guardrail": _watched_guardrail(factory.contract), "severity": "severe", "confirmed": True}
            return "guardrail", factory.guardrail(unit, variation, now_us) | severe
        if self._rng.random() < _GUARDRAIL_SHARE:
            return "guardrail", factory.guardrail(unit, variation, now_us)
        body = factory.outcome(unit, variation, now_us)
        metrics = [(metric.field, metric) for metric in factory.contract.fact_metrics if metric.field]
        metrics = [(field, metric) for field, metric in metrics if field in body]
        if harm == "latency":
            body |= {field: _LATENCY_FACTOR * body[field] for field, metric in metrics if metric.kind == "quantile"}
        if harm == "cost":
            costs = [field for field, metric in metrics if metric.kind == "mean" and metric.goal == "decrease"]
            body |= {field: round(_COST_FACTOR * body[field], 4) for field in costs}
        attribute, harmed_value = _HARMED_SEGMENT
        is_in_harmed_segment = harm == "segment" and _traits(unit).attributes[attribute] == harmed_value
        if harm == "quality" or is_in_harmed_segment:
            success_fields = [field for field, metric in metrics if _is_success(metric)]
            body |= {field: self._rng.random() < _POORLY_RESOLVED for field in success_fields}
        return "outcome", body

    def _encode_with_fault(self, body: dict[str, Any], factory: EventFactory) -> bytes:
        """Return the event's JSON with one random fault: a wrong field, or cut off in the middle."""
        faults: tuple[dict[str, Any], ...] = (
            {"timestamp": "yesterday"},
            {"flagKey": body["flagKey"] + "_typo"},
            {"variation": "unheard_of"},
            {"variation": self._rng.choice([*factory.allocation])},  # may differ from the assigned variation
            {"promptVersion": "next"} if "promptVersion" in body else {"value": "much"},
            {"fallbackUsed": True} if "fallbackUsed" in body else {"unitId": ""},
            {},  # stands for JSON that is cut off
        )
        fault = self._rng.choice(faults)
        value = encode(body | fault)
        return value if fault else value[: len(value) // 2]  # cut off


def _watched_guardrail(contract: Contract) -> str:
    """Return the name of a guardrail event that a rule of the flag file watches."""
    rules = contract.rollback_rules.values()
    names = (name for rule in rules if isinstance(rule, GuardrailRule) for name in rule.guardrails or ())
    return next(names, "unsafe_answer")


def _is_success(metric: Metric) -> bool:
    return metric.kind != "quantile" and metric.goal == "increase"
