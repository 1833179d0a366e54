"""On generated services, a second reading only withholds a good verdict, and each printed answer ends its hold."""

from dataclasses import replace

import pytest

from benchmarks.laws.ambiguities import AMBIGUITIES
from benchmarks.laws.services import Service
from readout.decide.readout import readout
from tests.support.pages import docs
from tests.support.readout.answering import WAYS_TO_RUN, RunningTest

pytestmark = pytest.mark.slow

MERIT = {"worse": 0, "unfit": 1, "too_few": 2, "open": 2, "as_good": 3, "better": 4}


def without_second_readings(observed):
    def strip(stats):
        metrics = {name: replace(each, second_readings={}, dominant_units=()) for name, each in stats.metrics.items()}
        rates = {name: rate for name, rate in stats.calls.rates.items() if "handover" not in name}
        return replace(stats, metrics=metrics, low_values=(), calls=replace(stats.calls, rates=rates))

    candidates = {name: strip(stats) for name, stats in observed.candidates.items()}
    return replace(observed, candidates=candidates, losses=replace(observed.losses, unitless=()))


@pytest.mark.nightly(except_for=["bills-1"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("ambiguity", AMBIGUITIES)
def test_no_second_reading_improves_a_verdict(tmp_path, ambiguity, seed):
    seed += 3 * [*AMBIGUITIES].index(ambiguity)
    outage_of = [(), ("control",), ("candidate",)][seed % 3]
    observed = RunningTest(tmp_path, replace(Service.draw(seed), ambiguity=ambiguity, outage_of=outage_of)).observe()
    asking, plain = readout(observed), readout(without_second_readings(observed))

    is_contradiction = ambiguity == "event_ids"  # that is more than a guess, and may pause a candidate
    lowest, holds = ("unfit", {"continue", "pause"}) if is_contradiction else ("open", {"continue"})
    for row, plain_row in zip(asking.metrics, plain.metrics, strict=True):
        assert (row.value, row.effect) == (plain_row.value, plain_row.effect)
        assert row.verdict == plain_row.verdict or MERIT[lowest] <= MERIT[row.verdict] < MERIT[plain_row.verdict]
    assert asking.proposal == plain.proposal or (asking.proposal in holds and plain.proposal in {"continue", "expand"})


def find(result, text):
    return next((question for question in result.questions if question.text == text), None)


def service_with(name):
    return Service("better", ("retries", "late_thumbs"), ambiguity=name)


# An import skips the rows without a unit, and says so itself.
ASKED = [(name, way) for name in AMBIGUITIES for way in WAYS_TO_RUN if (name, way) != ("guests", "imported")]


@pytest.mark.nightly(except_for=["bots-planned"])
@pytest.mark.parametrize(("name", "way"), ASKED)
def test_each_printed_answer_ends_the_hold(tmp_path_factory, name, way):
    ambiguity = AMBIGUITIES[name]
    assert ambiguity.question in docs("statistics") or name == "bots"

    for number, expected in enumerate(ambiguity.proposals):
        test = WAYS_TO_RUN[way](tmp_path_factory.mktemp(name), service_with(name))
        held = test.read()
        assert held.proposal != "expand"
        answer = find(held, ambiguity.question).answers[number]
        if expected:
            test.follow(answer)
        elif not test.start_over(answer, service_with(None)):
            continue

        result = test.read()
        assert not result.questions
        if expected:  # an import cannot continue
            assert result.proposal == (None if (way, expected) == ("imported", "continue") else expected)
