"""A variation that has all users, as the arrays that the rule for gross harm observes."""

from dataclasses import replace

import numpy as np
import pyarrow as pa

from contracts.flags import ContractBook
from pipeline.validate.decoder import BatchDecoder
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from tests.support.pipeline.lab import FLAG, HOUR, NOON, arrived, contract, exposure, outcome
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS

WINNER = "candidate"
START = NOON - 12 * HOUR
GUARDED = f"{FLAG}  rollbackWhen:\n    gross_harm: {{unusable: true}}\n"
[DETECTOR] = detectors_of(contract(GUARDED))


def call_outcome(unit, hour, variation=WINNER, **values):
    usual = {"latencyMs": 800, "estimatedCost": 0.003, "refused": False}
    return outcome(unit, hour, variation, **usual | values).replace(b'"done"', b'"ai_model_call"')


def winner_events(times, units, latency, cost):
    """Return an exposure and its outcome for each request. One decoded request supplies all other columns."""
    decoder = BatchDecoder(ContractBook([DETECTOR.contract]), 10_000, HOUR)
    parts = []
    for kind, value in {"exposure": exposure("u", 12, WINNER), "outcome": call_outcome("u", 12)}.items():
        example = DETECTOR.observe(pa.table(decoder.decode(kind, kind, [arrived(0, value)], NOON).events))
        rows = example.at(np.zeros(len(times), int))
        ids = np.arange(1, len(times) + 1)
        parts.append(replace(rows, time=times, arrival=times, unit=units, call_id=ids, copy=rows.copy + ids))

    exposures, outcomes = parts
    ones = np.ones(len(times))
    return exposures.followed_by(replace(outcomes, latency=latency * ones, cost=cost * ones))


def harmed(events, since, until, *, slower=1, dearer=1, refused=0):
    """Return the events with harm to the requests that began in a span. `refused` is a share."""
    is_hit = (events.time >= since) & (events.time < until)
    is_refused = is_hit & ~events.is_exposure & (np.random.default_rng(since).random(len(events)) < refused)
    return replace(
        events,
        latency=events.latency * np.where(is_hit, slower, 1),
        cost=events.cost * np.where(is_hit, dearer, 1),
        faults=events.faults | is_refused * np.int8(ANSWER_FAULTS["refused"]),
    )


def signals_of(events, since, until, **options):
    return [*find_signal_changes(DETECTOR, events, TimeRange(since, until, **options), {})]
