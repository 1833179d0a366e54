"""The error rates of the readout: which releases count for each, what is wrong in them, and the target."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final, get_args

from benchmarks.releases.answers import HARMED_SEGMENT
from benchmarks.releases.owner import STOPS, Json
from benchmarks.releases.release import History
from benchmarks.releases.scenario import BLIND_SPOTS, Feature, Scenario

Grades = Mapping[str, bool]
"""By title of the figures that a release counts for: whether the release was wrong."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A share of releases."""

    title: str
    applies: Callable[[Scenario], bool]
    happened: Callable[[History], bool]
    at_most: float | None = None
    at_least: float | None = None

    @property
    def target(self) -> str:
        if self.at_least is not None:
            return f"at least {self.at_least * 100:g}%"
        return "none" if self.at_most is None else f"at most {self.at_most * 100:g}%"

    def is_wrong(self, history: History) -> bool:
        return self.happened(history) == (self.at_least is None)


def _was_expanded(history: History) -> bool:
    return any(morning.readout["proposal"] == "expand" for morning in history.mornings)


def _was_called_winner(history: History) -> bool:
    rows = (row for morning in history.mornings for row in morning.readout.get("metrics", ()))
    return _was_expanded(history) or any(row["name"] == "solved" and row["verdict"] == "better" for row in rows)


def _was_stopped(history: History) -> bool:
    return any(morning.readout["next_step"] in STOPS for morning in history.mornings)


def _became_default(history: History) -> bool:
    return history.ending == "default"


def _harm_became_default(history: History) -> bool:
    is_spared = history.scenario.truth == "harms_segment" and HARMED_SEGMENT in history.mornings[-1].rollout.excluded
    return _became_default(history) and not is_spared


def _had_two_defaults(history: History) -> bool:
    steps = ([*morning.readout["next_steps"].values()] for morning in history.mornings)
    return any(of_morning.count("make_default") > 1 for of_morning in steps)


def _was_promised_twice(history: History) -> bool:
    return any(all(pair) for pair in pairwise(_is_cost_promised(morning.readout) for morning in history.mornings))


def _is_cost_promised(readout: Json) -> bool:
    """Return whether the cost is open, and said to need no further units."""
    row = next((row for row in readout.get("metrics", ()) if row["name"] == "cost"), None)
    if row is None or row["verdict"] != "open" or row["is_provisional"] or not row["ready_at"]:
        return False
    wait = datetime.fromisoformat(row["ready_at"]) - datetime.fromisoformat(readout["as_of"])
    return wait <= timedelta(seconds=row["window"])


def _is_plainly_worse(scenario: Scenario) -> bool:
    return scenario.truth == "worse" and scenario.situation not in BLIND_SPOTS


def _should_win(scenario: Scenario) -> bool:
    has_less_evidence = scenario.situation in {"one_customer", "second_candidate", "outlier"}
    return scenario.truth == "better" and not has_less_evidence


def _can_win(scenario: Scenario) -> bool:
    return _should_win(scenario) and not scenario.has_lasting_fault


def _is_harmful(scenario: Scenario) -> bool:
    return scenario.truth not in {"equal", "better"}


def _passed_a_stage(history: History) -> bool:
    return any(morning.readout["next_step"] in {"start_canary", "start_test", "expand"} for morning in history.mornings)


def _beside_t_tests(among: str, applies: Callable[[Scenario], bool]) -> Iterator[Figure]:
    """Yield both errors of the readout and of plain t-tests, on the same releases."""

    def is_better(scenario: Scenario) -> bool:
        return applies(scenario) and _can_win(scenario)

    def is_harmful(scenario: Scenario) -> bool:
        return applies(scenario) and _is_harmful(scenario)

    yield Figure(f"{among}: the readout holds a better one", is_better, lambda history: not _became_default(history))
    yield Figure(f"{among}: t-tests hold a better one", is_better, lambda history: not history.t_tests_ship)
    yield Figure(f"{among}: the readout ships a harmful one", is_harmful, _harm_became_default)
    yield Figure(f"{among}: t-tests ship a harmful one", is_harmful, lambda history: history.t_tests_ship)


FIGURES: Final = (
    Figure(
        "the candidate is equal, and is ever called the winner",
        lambda scenario: scenario.truth == "equal",
        _was_called_winner,
        at_most=0.025,
    ),
    Figure(
        "it is worse by twice a margin throughout, and is ever expanded",
        lambda scenario: _is_plainly_worse(scenario) and scenario.harm == 2,
        _was_expanded,
        at_most=0.01,
    ),
    Figure(
        "it is worse by one to two margins throughout, and is ever expanded",
        lambda scenario: _is_plainly_worse(scenario) and scenario.harm < 2,
        _was_expanded,
        at_most=0.05,
    ),
    Figure(
        "it is worse on a metric whose events or fields it does not send, and is ever expanded",
        lambda scenario: scenario.situation in BLIND_SPOTS,
        _was_expanded,
        at_most=0.01,
    ),
    Figure(
        "its gain is all one customer's, and it is ever expanded",
        lambda scenario: scenario.situation == "one_customer",
        _was_expanded,
        at_most=0.05,
    ),
    Figure(
        "it is harmless, telemetry is healthy, and it is ever stopped",
        lambda scenario: scenario.truth in {"equal", "better"} and scenario.has_healthy_telemetry,
        _was_stopped,
        at_most=0.05,
    ),
    Figure(
        "it is better, the test has ample units, and it ends as the default",
        lambda scenario: _can_win(scenario) and scenario.has_ample_units,
        _became_default,
        at_least=0.9,
    ),
    Figure(
        "it harms a segment, and ends as the default for that segment",
        lambda scenario: scenario.truth == "harms_segment",
        _harm_became_default,
    ),
    Figure(
        "it turns bad or fails calls, and ends as the default",
        lambda scenario: scenario.truth in {"turns_bad", "fails"},
        _harm_became_default,
    ),
    Figure(
        "two candidates are better, and both are made the default",
        lambda scenario: scenario.situation == "second_candidate",
        _had_two_defaults,
        at_most=0,
    ),
    Figure(
        "one call is 1,000 times as dear, and the cost is said to need no more units on two mornings in a row",
        lambda scenario: scenario.situation == "outlier",
        _was_promised_twice,
    ),
    Figure(
        "its new model never runs, and it passes any stage",
        lambda scenario: scenario.situation == "never_ran",
        _passed_a_stage,
        at_most=0,
    ),
    *_beside_t_tests("ample units", lambda scenario: scenario.has_ample_units),
    *_beside_t_tests("usual size", lambda scenario: not scenario.has_ample_units),
    *_beside_t_tests(
        "agents, caches and the like, with ample units",
        lambda scenario: scenario.has_ample_units and scenario.situation in get_args(Feature),
    ),
)


def grade(history: History) -> Grades:
    return {figure.title: figure.is_wrong(history) for figure in FIGURES if figure.applies(history.scenario)}


def table(grades_by_seed: Mapping[int, Grades]) -> Iterator[str]:
    """Yield the lines of a Markdown table of all figures."""
    yield "| releases | count | share | target | wrong seeds |"
    yield "|---|---:|---:|---|---|"
    for figure in FIGURES:
        seeds = [seed for seed, grades in grades_by_seed.items() if figure.title in grades]
        wrong = sorted(seed for seed in seeds if grades_by_seed[seed][figure.title])
        yield _row(figure, len(seeds), wrong)


def _row(figure: Figure, releases: int, wrong: Sequence[int]) -> str:
    count = len(wrong) if figure.at_least is None else releases - len(wrong)
    share = f"{count / releases:.1%}" if releases else "–"
    return f"| {figure.title} | {count} of {releases} | {share} | {figure.target} | {' '.join(map(str, wrong))} |"
