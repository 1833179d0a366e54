"""Readouts of made-up statistics, without a lake."""

from dataclasses import replace
from datetime import timedelta

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.readout import readout
from readout.observed import (
    EMPTY_SAMPLE,
    INCIDENTS,
    CandidateStats,
    MetricSample,
    MetricStats,
    ObservedRelease,
    RequestStats,
)
from readout.result import PeriodRow
from tests.support.readout.lakes import BEGIN

METRICS = {"solved": "increase", "reopened": "decrease", "refunds": "decrease", "cost": "decrease"}
GUARDRAILS = "[reopened, refunds]"


def observation(shares, *, units=10_000, control="control", days=10, known=None, more="", margins=None, absent=()):
    """Return a test in which these shares of each variation's units had a yes, by metric.

    Control has 60% solved, and 10% of the others. `known` are the shares of units with a value, by metric. `absent`
    are variations without any unit.
    """
    names = [*dict.fromkeys([control, *shares])]
    kinds = "\n".join(
        f"    {name}: {{event: done, field: {name}, kind: proportion, aggregate: last, window: 1d, goal: {goal}"
        f"{f', margin: {margins[name]}' if name in (margins or {}) else ''}}}"
        for name, goal in METRICS.items()
    )
    routes = ", ".join(f"{name}: {{modelRoute: a}}" for name in names)
    text = (
        f"flag:\n  key: route\n  type: json\n  variations: {{{routes}}}\n"
        f"experiment:\n  key: test\n  control: {control}\n  decisionDate: 2026-06-29\n{more}"
        f"  primaryMetric: solved\n  guardrailMetrics: {GUARDRAILS}\n  metrics:\n{kinds}\n"
    )
    counts = {name: 0 if name in absent else units for name in names}
    end = BEGIN + timedelta(days=days)

    def sample(variation, metric):
        yes = {"solved": 0.6, **shares.get(variation, {})}.get(metric, 0.1)
        count = round(units * (known or {}).get(metric, 1)) if variation != control else units
        return (
            MetricSample(SummaryStats(count, yes, yes * (1 - yes)), units, count, count / units)
            if counts[variation]
            else EMPTY_SAMPLE
        )

    def candidate_stats(name):
        both = ControlAndCandidate(counts[control], counts[name])
        period = PeriodRow(
            variation=name,
            from_=BEGIN,
            until=end,
            control_units=both.control,
            units=both.candidate,
            weight=float(all(both)),
            is_declared=None,
        )
        metrics = {
            each: MetricStats(ControlAndCandidate(sample(control, each), sample(name, each)), days=days)
            for each in METRICS
        }
        return CandidateStats(both, metrics, [period], metrics["solved"].overall)

    return ObservedRelease(
        flag_key="route",
        epoch=1,
        as_of=end,
        contract=text,
        chosen_later=["cost"],
        units=counts,
        per_day={name: count / 7 for name, count in counts.items()},
        first_entry=BEGIN,
        last_entry=end,
        candidates={name: candidate_stats(name) for name in names[1:]},
        marks={"answered": counts, **{mark: {} for mark in INCIDENTS.values()}},
        sql="SELECT 1",
    )


def with_candidate(observed, name="candidate", **changes):
    return replace(observed, candidates={**observed.candidates, name: replace(observed.candidates[name], **changes)})


def with_metric(observed, metric, **changes):
    metrics = observed.candidates["candidate"].metrics
    return with_candidate(observed, metrics={**metrics, metric: replace(metrics[metric], **changes)})


def a_readout(shares, **more):
    return readout(observation(shares, **more))


BETTER, WORSE, EQUAL = {"solved": 0.7}, {"solved": 0.5}, {}


def in_state(state, candidate, *, units=100_000, calls=None, **more):
    phase = state if state in {"internal", "canary"} else "ab"
    later = "" if state == phase else f", {{state: {state}, from: 2026-06-17T00:00:00Z}}"
    states = f"  states: [{{state: {phase}, from: 2026-06-08T00:00:00Z}}{later}]\n"
    observed = replace(observation({"candidate": candidate}, units=units, more=states, **more), phase=phase)
    return with_candidate(observed, calls=calls or RequestStats())
