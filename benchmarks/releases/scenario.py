"""What a seed decides: the truth about the candidate, its traffic, its faults, and the habits of its owner."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, get_args

import numpy as np

from contracts.times import to_microseconds

BEGIN: Final = datetime(2026, 6, 1, 9, tzinfo=UTC)
"""Day 0, a Monday. All times are days since then, so the owner reads the readout at 09:00."""

TEST_DAY: Final = 3
"""The A/B test starts on this day at the latest."""
DECISION_DAY: Final = 10
LAST_DAY: Final = 14
TURN_DAY: Final = 5
"""A candidate that turns bad does so on this day."""

HOTFIX_DAY: Final = 6

RESPONSE_RATES: Final = {"control": 0.3, "candidate": 0.6}
"""With `more_ratings`."""

AMPLE: Final = 4
"""Ample units are this multiple of what a fixed-horizon test at 50/50 needs for 80% power, on each metric."""

Truth = Literal["equal", "better", "worse", "harms_segment", "turns_bad", "fails"]
"""`worse` is beyond the margin of one metric, while another metric is better. The last three are better otherwise."""

Editing = Literal["on_time", "early", "late", "very_late", "never"]
"""When the owner edits the flag file, compared with the flag service.

`early` is 6 hours before. `late` is just before the next readout, and `very_late` a day after that; both write the true
dates. With `never`, states and exclusions are on time, but the allocation stays at 50/50.
"""

FaultKind = Literal["outage", "backlog", "refused", "lost_exposures", "missing_retries", "other_ids"]
"""`outage` drops all outcomes, and `backlog` delays them until it ends. `refused` and `lost_exposures` hide half of the
candidate's unsolved calls. `missing_retries` and `other_ids` break the feed that does not know the flag.
"""

Feature = Literal[
    "agent",  # the candidate takes three steps per request, each an exposure with the request's trace
    "retried_attempts",  # 10% of the candidate's requests need a second attempt
    "evaluations",  # the flag service publishes two evaluations for each request
    "shared_cache",  # a cache answers 15% of the units of both variations, without exposures
    "new_cache",  # a cache answers 15% of the candidate's units, with exposures but no cost or latency
    "more_ratings",  # users choose to say whether a call was solved, and more do in the candidate
    "more_orders",  # each solved call leads to an order, whose value is a guardrail
    "accounts",  # the units are 180 accounts
    "hotfix",  # the prompt of both variations changes during the test
    "effort",  # only a setting differs
    "never_ran",  # the candidate lists control's model beside its own, which never answers
]
"""The ordinary situations of AI features."""

Situation = (
    Feature
    | Literal[
        "checked",  # retries are a guardrail that reports true or false for every call
        "unchecked",  # the same, but the candidate never calls the check
        "routed",  # each call has a second outcome, with the small cost of a routing call
        "unpriced",  # the same, but the candidate's answers have no cost
        "stops_event",  # the candidate stops sending its retries on the test's second day
        "ties",  # each outcome has a twin of the same time that says the opposite
        "script",  # one unit of control makes as many calls as all others, and a third of them fail
        "large_customer",  # one customer has a fifth of the units
        "one_customer",  # the same, and the gain is all theirs
        "flaky_control",  # control's calls fail more often, without an outcome
        "backup",  # a third model answers 6% of the calls of both variations
        "prompt_only",  # the same for 30%, in a test that changes only the prompt
        "two_providers",  # both variations run one model, and answers name no provider
        "alias",  # control pins a snapshot, and the candidate has the alias
        "office_hours",  # no traffic at night and on weekends
        "second_candidate",  # another candidate gets half of the traffic, and has half of the gain
        "outlier",  # one call of the candidate costs 1,000 times the usual
    ]
)
"""What else is special about a release."""

BLIND_SPOTS: Final[Mapping[Situation | None, str]] = {
    "unchecked": "retries",
    "unpriced": "cost",
    "stops_event": "retries",
}
"""The situations that hide a worse metric, and that metric."""

_OF_ANY_TRUTH: Final[Sequence[Situation]] = (
    *("checked", "routed", "large_customer", "backup", "prompt_only", "two_providers", "alias", "office_hours"),
)
_OF_TRUTH: Final[Mapping[Truth, Sequence[Situation]]] = {
    "equal": ("ties", "script") * 2,
    "better": ("one_customer", "second_candidate", "flaky_control") * 2 + ("outlier",),
    "worse": ("unchecked", "unpriced", "stops_event") * 2,
    "fails": ("script",) * 8,
}


@dataclass(frozen=True, slots=True)
class FeedFault:
    """A feed that is broken between two times."""

    kind: FaultKind
    start: float
    end: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """One release, before any of it has happened."""

    seed: int

    truth: Truth
    worse_metric: str | None
    gain_shape: Literal["constant", "fading", "by_segment"]
    fallback_share: float
    """Share of the candidate's calls that control's route answers."""
    failure_share: float
    """Share of calls that fail in both variations."""

    unit: Literal["conversation", "user"]
    """Conversations come once. Users return, some daily and most rarely."""
    weekend_traffic: float
    """Traffic on a day of the weekend, as a share of a weekday's."""
    drift: float
    """Change of control's share of solved calls from the first day to the last."""
    feed_fault: FeedFault | None

    window_days: float
    solved_aggregate: Literal["last", "each", "sum"]
    latency_aggregate: Literal["each", "max"]
    has_primary_margin: bool
    has_allocation: bool
    has_ample_units: bool
    minimum_days: int | None

    editing: Editing
    first_share: float
    """The candidate's share when the A/B test starts."""
    last_share: float
    """Its share after the second `expand`."""
    incident_day: int | None
    """On this day the owner rolls back for a day, for a reason that has nothing to do with the candidate."""

    harm: float = 2
    """How many margins a worse candidate loses."""
    situation: Situation | None = None

    @property
    def has_healthy_telemetry(self) -> bool:
        """Whether all feeds work, and the flag file has caught up with the flag service at every readout."""
        return self.feed_fault is None and self.editing != "very_late" and not self._has_wrong_allocation

    @property
    def has_lasting_fault(self) -> bool:
        """Whether a feed or the flag file is never repaired, so that the readout must not name a winner."""
        return self._has_wrong_allocation or (self.feed_fault is not None and self.feed_fault.end > LAST_DAY)

    @property
    def has_check(self) -> bool:
        return self.situation in {"checked", "unchecked"}

    @property
    def has_customers(self) -> bool:
        return self.situation in {"large_customer", "one_customer"}

    @property
    def _has_wrong_allocation(self) -> bool:
        return self.editing == "never" and self.has_allocation


def time_of(day: float) -> datetime:
    return BEGIN + timedelta(days=day)


def microseconds_of(day: float) -> int:
    """Return the time as the pipeline keeps it, in µs since the epoch."""
    return to_microseconds(time_of(day))


def draw_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed. Its traits are independent, except where the truth needs otherwise."""
    rng = np.random.default_rng(seed)
    scenario = _draw_plain_scenario(seed, rng)
    if scenario.truth == "worse" and rng.random() < 0.35:
        scenario = replace(scenario, harm=round(rng.uniform(1, 2), 1))
    if rng.random() < 0.5:
        return _with_feature(scenario, rng) if rng.random() < 0.7 else scenario

    situations = [*_OF_ANY_TRUTH, *_OF_TRUTH.get(scenario.truth, ())]
    scenario = replace(scenario, situation=situations[rng.integers(len(situations))])
    match scenario.situation:
        case "ties":
            return replace(scenario, solved_aggregate="last")
        case "flaky_control":  # a failed call lowers a user's sums, which would make control truly cheaper
            return replace(scenario, unit="conversation", window_days=1)
        case "one_customer" | "second_candidate":
            return replace(scenario, gain_shape="constant")
        case "office_hours":
            return replace(scenario, weekend_traffic=0, minimum_days=5)
        case situation:
            return replace(scenario, worse_metric=BLIND_SPOTS.get(situation, scenario.worse_metric))


def _with_feature(scenario: Scenario, rng: np.random.Generator) -> Scenario:
    only_for = {"new_cache": "better", "more_orders": "better", "never_ran": "equal"}
    features = [name for name in get_args(Feature) if only_for.get(name, scenario.truth) == scenario.truth]
    scenario = replace(scenario, situation=features[rng.integers(len(features))])
    match scenario.situation:
        case "more_ratings":
            return replace(scenario, solved_aggregate="each")
        case "accounts":  # all enter on the test's first day, so it has one split and one day of entry
            return replace(scenario, unit="user", window_days=3, first_share=0.5, minimum_days=None, incident_day=None)
        case _:
            return scenario


def _draw_plain_scenario(seed: int, rng: np.random.Generator) -> Scenario:
    unit = _choose(rng, {"conversation": 1, "user": 1})
    windows = {"conversation": {1 / 24: 1, 1: 1}, "user": {1: 1, 2: 1}}
    scenario = Scenario(
        seed=seed,
        truth=_choose(rng, {"equal": 32, "better": 28, "worse": 28, "harms_segment": 5, "turns_bad": 4, "fails": 3}),
        worse_metric=None,
        gain_shape=_choose(rng, {"constant": 2, "fading": 1, "by_segment": 1}),
        fallback_share=_choose(rng, {0.0: 2, 0.02: 1}),
        failure_share=_choose(rng, {0.0: 1, 0.01: 1}),
        unit=unit,
        weekend_traffic=_choose(rng, {1.0: 1, 0.5: 2}),
        drift=_choose(rng, {0.0: 1, 0.2: 1, -0.2: 1}),
        feed_fault=_draw_feed_fault(rng),
        window_days=_choose(rng, windows[unit]),
        solved_aggregate=_choose(rng, {"last": 2, "each": 1, "sum": 1}),
        latency_aggregate=_choose(rng, {"each": 1, "max": 1}),
        has_primary_margin=_choose(rng, {True: 1, False: 1}),
        has_allocation=_choose(rng, {True: 5, False: 1}),
        has_ample_units=_choose(rng, {True: 5, False: 1}),
        minimum_days=_choose(rng, {None: 1, 3: 1, 5: 1}),
        editing=_choose(rng, {"on_time": 4, "early": 2, "late": 2, "very_late": 1, "never": 1}),
        first_share=_choose(rng, {0.2: 1, 0.5: 1}),
        last_share=_choose(rng, {0.8: 1, 1.0: 1}),
        incident_day=_choose(rng, {None: 12, 5: 1, 7: 1}),
    )

    if scenario.truth == "worse":
        return replace(
            scenario,
            worse_metric=_choose(rng, {"solved": 1, "cost": 1, "latency": 1, "retries": 1}),
            has_primary_margin=True,
            has_ample_units=_choose(rng, {True: 1, False: 1}),
            fallback_share=_choose(rng, {0.0: 3, 0.05: 1, 0.3: 1, 0.6: 1}),
        )
    if scenario.truth == "turns_bad":
        return replace(scenario, minimum_days=5)  # no readout can foresee a turn that follows the decision
    return scenario


def _draw_feed_fault(rng: np.random.Generator) -> FeedFault | None:
    if rng.random() < 0.75:
        return None
    kinds = {"outage": 1, "backlog": 1, "refused": 2, "lost_exposures": 1, "missing_retries": 1, "other_ids": 1}
    start = round(rng.uniform(TEST_DAY, TEST_DAY + 3), 1)
    days = _choose(rng, {1: 3, LAST_DAY: 1})
    return FeedFault(_choose(rng, kinds), start, start + days)


def _choose[T](rng: np.random.Generator, weights: Mapping[T, float]) -> T:
    chances = np.array([*weights.values()]) / sum(weights.values())
    return [*weights][rng.choice(len(weights), p=chances)]
