"""The rule that compares unusable, slow and expensive answers with control."""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.error_rates.canaries.traffic import ZERO
from contracts.durations import MINUTE, SECOND
from contracts.errors import ContractError
from contracts.flags import load_contract
from readout.show import signal_words
from signals.backtest import BacktestEvents, backtest
from signals.backtest.store import ObservationStore
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.statistics.gross_harm import normal_values
from signals.unit_values.observations import concatenate
from tests.support.steady_traffic import FLAG, harmed, steady
from unit_metrics.kernel.requests import Ending


def detector(options="", state="canary"):
    [found] = detectors_of(load_contract(FLAG.replace("OPTIONS", options).replace("STATE", state), "answer.yaml"))
    return found


def signals_of(requests, rule=None):
    rule = rule or detector()
    observations = concatenate([*map(rule.observe, requests.events())])
    until = ZERO + int(requests.start.max() + 2) * SECOND
    return [*find_signal_changes(rule, observations, TimeRange(ZERO, until), {})]


def seconds(time):
    return time and (time - ZERO) // SECOND


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("values", "finding"),
    [
        ({"ending": Ending.FAILED}, "39 of 39 requests failed"),
        ({"ending": Ending.CANCELLED}, "39 of 39 requests were cancelled"),
        ({"ending": Ending.REFUSED}, "39 of 39 answers were refused"),
        ({"ending": Ending.FILTERED}, "39 of 39 answers were filtered"),
        ({"ending": Ending.TRUNCATED}, "39 of 39 answers were truncated"),
        ({"ending": Ending.EMPTY}, "39 of 39 answers were empty"),
        ({"seconds": 3.1}, "37 of 37 answers took over 3 s"),
        ({"cost": 0.031}, "39 of 39 answers cost over $0.03"),
    ],
)
def test_the_signal_says_what_users_got(values, finding):
    [signal] = signals_of(harmed(steady(), **values))
    assert signal.summary.startswith(f"{finding} (candidate, in 3")
    assert " seconds), against 0 of 10" in signal.summary
    assert (signal.variation, seconds(signal.time), signal.ended) == ("candidate", 40, None)
    assert signal.rollback_helps


def test_different_unusable_endings_add_up():
    requests = harmed(harmed(steady(), 0.5, ending=Ending.REFUSED), 0.2, ending=Ending.FAILED)
    [signal] = signals_of(requests)
    assert " answers were refused and " in signal.summary
    assert signal.evidence.numbers["refused"] > signal.evidence.numbers["failed"] > 0


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("values", "options", "fires"),
    [
        ({"seconds": 2.9}, "", False),
        ({"cost": 0.029}, "", False),
        ({"seconds": 5}, "latencyFactor: 6", False),
        ({"seconds": 7}, "latencyFactor: 6", True),
        ({"cost": 0.1}, "costFactor: 20", False),
        ({"cost": 0.025}, "costFactor: 2", True),
    ],
)
def test_the_factors_say_what_is_slow_or_expensive(values, options, fires):
    assert bool(signals_of(harmed(steady(), **values), detector(options))) == fires


@pytest.mark.parametrize(
    ("usual", "share", "options", "fires"),
    [
        (0, 0.05, "", False),
        (0, 0.15, "", True),
        (0.1, 0.25, "", False),
        (0.1, 0.35, "", True),
        (0, 0.35, "worseBy: 0.2", False),
    ],
)
def test_harm_is_gross_at_twice_the_share_that_control_and_the_margin_allow(usual, share, options, fires):
    requests = steady(apart=0.05, since=-60, until=120, control_apart=0.05)
    requests = requests.changed(requests.luck < usual, ending=Ending.REFUSED)
    assert bool(signals_of(harmed(requests, share, ending=Ending.REFUSED), detector(options))) == fires


@pytest.mark.parametrize(("units", "fires"), [(4, False), (5, True)])
def test_five_units_without_an_answer_are_enough(units, fires):
    requests = steady(apart=30, until=30 * units - 10)
    assert bool(signals_of(harmed(requests, ending=Ending.FAILED))) == fires


@pytest.mark.parametrize(("units", "fires"), [(14, False), (15, True)])
def test_harm_to_every_second_unit_needs_a_likelihood_ratio_of_300000(units, fires):
    requests = steady(apart=20, until=20 * units)
    assert (
        bool(
            signals_of(
                requests.changed(
                    requests.is_candidate & requests.during(0) & (requests.user % 2 == 1), ending=Ending.FAILED
                )
            )
        )
        == fires
    )


def test_one_user_cannot_fire_the_rule():
    requests = harmed(steady(), ending=Ending.FAILED)
    assert not signals_of(replace(requests, user=np.where(requests.is_harmed, 0, requests.user)))


@pytest.mark.parametrize(("apart", "fires"), [(2_000, True), (3_000, False)])
def test_rare_requests_are_remembered_for_three_hours(apart, fires):
    requests = steady(apart=apart, since=0, until=6 * apart, control_apart=20)
    assert bool(signals_of(harmed(requests, ending=Ending.FAILED))) == fires


@pytest.mark.parametrize("state", ["offline", "internal", "canary", "ab", "decision", "cleanup"])
def test_the_rule_works_in_every_state_from_the_first_request(state):
    assert signals_of(harmed(steady(since=0), seconds=5), detector(state=state))


def test_nothing_is_compared_without_control():
    requests = harmed(steady(), ending=Ending.FAILED)
    assert not signals_of(requests.at(requests.is_candidate))


def test_a_slow_candidate_is_not_rolled_back_to_a_control_that_fails():
    requests = harmed(steady(), 0.5, seconds=5)
    assert signals_of(requests)
    assert not signals_of(requests.changed(~requests.is_candidate & (requests.luck < 0.7), ending=Ending.FAILED))


def test_an_outage_that_reaches_control_a_little_later_is_shared():
    requests = harmed(steady(), since=10, ending=Ending.FAILED)
    assert not signals_of(requests.changed(~requests.is_candidate & requests.during(29), ending=Ending.FAILED))


def test_the_signal_ends_a_minute_after_the_harm():
    [signal] = signals_of(harmed(steady(), until=100, ending=Ending.REFUSED))
    assert seconds(signal.ended) == 160


def test_harm_after_a_rollback_is_another_signal():
    requests = harmed(steady(), ending=Ending.REFUSED)
    first, second = signals_of(requests.at(~requests.is_candidate | ~requests.during(50, 200)))
    assert [seconds(time) for time in (first.ended, second.time, second.ended)] == [120, 240, None]


def test_a_candidate_that_hangs_is_not_taken_to_be_rolled_back():
    requests = harmed(steady(until=900), ending=Ending.FAILED, seconds=300)
    [signal] = signals_of(requests.at(requests.end < 900))
    assert (seconds(signal.time), signal.ended) == (340, None)


def test_the_signal_ends_when_the_candidate_has_had_no_request_for_an_hour():
    requests = harmed(steady(apart=100, since=0, until=4_800, control_apart=20), ending=Ending.FAILED)
    [signal] = signals_of(requests.at(~requests.is_candidate | requests.during(0, 700)))
    assert seconds(signal.ended) == 4_500


def test_a_call_belongs_to_the_request_that_began_with_it():
    requests = replace(steady(since=0, until=3, control_apart=5), user=np.array([1, 1, 1, 2]))
    requests = replace(requests, seconds=np.array([9, 5, 0.2, 1]), ending=np.array([0, Ending.REFUSED, 0, 0]))
    answers = concatenate([*map(detector().observe, requests.events())]).requests()
    by_start = np.lexsort([answers.variation, answers.start])
    assert answers.latency[by_start].tolist() == [9_000, 1_000, 5_000, 200]
    assert answers.ending[by_start].tolist() == [0, 0, Ending.REFUSED, 0]


@pytest.mark.parametrize(("apart", "changed", "median"), [(1, 7, 1), (1, 8, 9), (60, 9, 1), (60, 10, 9)])
def test_normal_is_the_median_of_15_minutes_or_of_20_answers(apart, changed, median):
    times = np.arange(0, 60 * MINUTE, apart * SECOND)
    values = np.where(times >= (60 - changed) * MINUTE, 9.0, 1.0)
    assert normal_values(np.array([59 * MINUTE]), times, values, 0.5).tolist() == [median]


def long_tailed():
    requests = steady(until=1_800)
    return replace(requests, seconds=np.random.default_rng(0).lognormal(0, 1, len(requests.start)))


@pytest.mark.parametrize(("factor", "fires"), [(2.3, False), (3.5, True)])
def test_a_factor_of_3_means_three_times_as_slow_with_a_long_tail(factor, fires):
    requests = long_tailed()
    assert bool(signals_of(harmed(requests, seconds=factor * requests.seconds))) == fires


def test_the_signal_ends_when_the_candidate_is_within_the_factor_again():
    requests = long_tailed()
    [signal] = signals_of(harmed(requests, seconds=np.where(requests.during(0, 200), 10, 2) * requests.seconds))
    assert 200 < seconds(signal.ended) < 900


@pytest.mark.slow_variations
@pytest.mark.parametrize(("long_share", "quick_cost"), [(0.45, 0.001), (0.2, 0.001), (0.1, 0.001), (0.05, 0)])
def test_quick_answers_and_cache_hits_do_not_hide_harm(long_share, quick_cost):
    requests = steady(apart=0.25, until=600)
    requests = requests.changed(requests.luck >= long_share, seconds=0.01, cost=quick_cost)
    [signal] = signals_of(harmed(requests, long_share, seconds=10))
    assert " answers took over 3 s " in signal.summary
    assert "; that limit is 3 times the p9" in signal.summary


@pytest.mark.parametrize(
    ("in_control", "in_candidate", "quick_cost"), [(0.55, 0.45, 0.001), (0.55, 0, 0.001), (0.95, 0, 0)]
)
def test_quick_answers_and_cache_hits_do_not_fake_harm(in_control, in_candidate, quick_cost):
    requests = steady()
    is_quick = requests.luck < np.where(requests.is_candidate, in_candidate, in_control)
    assert not signals_of(requests.changed(is_quick, seconds=0.01, cost=quick_cost))


def test_the_median_shows_harm_that_stays_within_three_times_the_p90():
    requests = steady()
    [signal] = signals_of(harmed(requests.changed(requests.luck < 0.15, seconds=3), seconds=6))
    assert signal.summary.endswith("3 times the median of control")


def test_an_absurd_cost_in_control_does_not_hide_harm():
    requests = steady()
    requests = requests.changed(~requests.is_candidate & (requests.start % 30 == 0), cost=1e300)
    assert signals_of(harmed(requests, cost=0.1))


@pytest.mark.slow_variations
@pytest.mark.parametrize("cancelled", [0.45, 0.6, 0.95])
@pytest.mark.parametrize("death", ["fails at once", "fails unless cancelled", "hangs"])
def test_a_dead_canary_is_stopped_however_many_requests_users_cancel(cancelled, death):
    requests = steady(until=900)
    requests = requests.changed(requests.luck >= round(1 - cancelled, 2), ending=Ending.CANCELLED)
    assert not signals_of(requests)

    share = 1 if death == "fails at once" else round(1 - cancelled, 2)
    [signal] = signals_of(harmed(requests, share, ending=Ending.CANCELLED if death == "hangs" else Ending.FAILED))
    assert signal.rollback_helps
    assert signal.ended is None
    assert seconds(signal.time) <= {"fails at once": 60, "fails unless cancelled": 200, "hangs": 700}[death]


@pytest.mark.parametrize(("share", "fires"), [(0.75, False), (0.85, True)])
def test_more_cancellations_are_gross_if_they_halve_the_answers(share, fires):
    requests = steady(apart=0.25)
    requests = requests.changed(requests.luck < 0.6, ending=Ending.CANCELLED)
    assert bool(signals_of(harmed(requests, share, ending=Ending.CANCELLED))) == fires


@pytest.mark.parametrize("values", [{"ending": Ending.FAILED}, {"ending": Ending.CANCELLED}, {"seconds": 10}])
def test_shared_trouble_that_leaves_control_a_little_earlier_rolls_nothing_back(values):
    requests = harmed(steady(apart=0.25), until=140, **values)
    assert not signals_of(requests.changed(~requests.is_candidate & requests.during(0, 130), **values))


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("values", "suggestion", "quiet"),
    [
        ({"seconds": 4.5}, "latencyFactor: 5", None),
        ({"seconds": 4.5, "cost": 0.07}, "latencyFactor: 5, costFactor: 8", None),
        ({"share": 0.25, "ending": Ending.REFUSED}, "worseBy: 0.2", 0.2),
        ({"seconds": 2.2}, "worseBy: 0.01, latencyFactor: 2.5, costFactor: 1.5", 0.01),
        ({"ending": Ending.FAILED}, "", None),
    ],
)
def test_the_backtest_suggests_the_setting_that_belongs_to_the_harm(values, suggestion, quiet):
    requests = harmed(steady(), **values)
    observations = concatenate([*map(detector().observe, requests.events())])
    history = BacktestEvents(ZERO, ZERO + 5 * MINUTE, len(observations), ObservationStore({"gross_harm": observations}))
    [rule] = backtest([detector()], history)["rules"]
    assert (signal_words.strictest_quiet_threshold(rule), rule["quiet"]) == (suggestion, quiet)
    assert bool(signals_of(requests, detector(suggestion))) == (not suggestion)


def test_the_rule_needs_a_control_variation():
    with pytest.raises(ContractError, match="compares with control"):
        load_contract(FLAG.replace("OPTIONS", "").replace("STATE", "ab").replace("control", "old"), "answer.yaml")
