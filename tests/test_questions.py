"""On generated services, a second reading only withholds a good verdict, and each printed answer ends its hold."""

import json
import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from ruamel.yaml import YAML

from benchmarks.laws.ambiguities import AMBIGUITIES
from benchmarks.laws.services import DAYS, FLAG_KEY, Service
from benchmarks.releases.scenario import time_of
from benchmarks.releases.worker import LocalWorker
from contracts.flags import load_contract
from readout.decide.readout import readout
from readout.observe.lake import observe
from tests.support.pages import docs
from tests.support.readout.damage import dlq

pytestmark = pytest.mark.slow

MERIT = {"worse": 0, "unfit": 1, "too_few": 2, "open": 2, "as_good": 3, "better": 4}


class Test:
    """A service's lake and flag file."""

    __test__ = False

    def __init__(self, folder, service):
        self.worker = LocalWorker(folder / "lake")
        self.file = json.loads(service.flag_file())
        self.use(self.file, day=0)
        self.worker.read(service.events(), DAYS)

    def use(self, file, day=DAYS):
        self.worker.use(load_contract(json.dumps(file), "flag.yaml"), day)
        self.worker.read([], day)

    def observe(self):
        return observe(self.worker.lake, FLAG_KEY, time_of(DAYS))

    def ask(self, question):
        """Return the readout, and its sentences from a question on; None if it does not ask that."""
        result = readout(self.observe())
        texts = [*(reason.text or "" for reason in result.reasons), *result.notes]
        return result, next((text.partition(question)[2] for text in texts if question in text), None)

    def follow(self, answer, name):
        """Do what an answer says. `name` is the metric that the question is about."""
        if command := re.search(r"run evidence dlq (.+)", answer):
            dlq(self.worker.lake, *shlex.split(command[1]))
            return
        file = json.loads(json.dumps(self.file))
        fields = YAML(typ="safe").load(re.search(r"(?:add|set) (\w+: (?:\{.*\}|\[.*\]|\w+))", answer)[1])
        if variation := re.search(r"to the variation (\w+)", answer):
            route = file["flag"]["variations"][variation[1]]
            file["flag"]["variations"][variation[1]] = fields | (
                route if isinstance(route, dict) else {"modelRoute": route}
            )
        else:
            file["experiment"]["metrics"].get(name, file["flag"]).update(fields)
        self.use(file)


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
    observed = Test(tmp_path, replace(Service.draw(seed), ambiguity=ambiguity, outage_of=outage_of)).observe()
    asking, plain = readout(observed), readout(without_second_readings(observed))

    for row, plain_row in zip(asking.metrics, plain.metrics, strict=True):
        assert (row.value, row.effect) == (plain_row.value, plain_row.effect)
        assert row.verdict == plain_row.verdict or MERIT["open"] <= MERIT[row.verdict] < MERIT[plain_row.verdict]
    assert asking.proposal == plain.proposal or (asking.proposal, plain.proposal) == ("continue", "expand")


@pytest.mark.nightly(except_for=["bills", "guests"])
@pytest.mark.parametrize("name", AMBIGUITIES)
def test_each_printed_answer_ends_the_hold(tmp_path, name):
    question = AMBIGUITIES[name].question
    assert question in docs("statistics")
    test = Test(tmp_path, Service("better", ("retries", "late_thumbs"), ambiguity=name))
    held, answers = test.ask(question)
    assert held.proposal == "continue"

    proposals = []
    for answer in re.findall(r"If (?:so|not), ((?:add|set|run) .+?)\.(?: |$)", answers):
        test.follow(answer, name)
        result, asked_again = test.ask(question)
        assert asked_again is None, answer
        proposals.append(result.proposal)
    assert sorted(proposals) == ["expand", "pause"][: len(proposals) or 1]


def test_marking_the_printed_time_as_offline_ends_the_question_about_an_outage(tmp_path):
    test = Test(tmp_path, Service("better", outage_of=("control",)))
    test.file["experiment"]["metrics"]["cost"] |= {"default": 0, "window": "1h", "margin": "15%"}
    test.use(test.file)
    held, _ = test.ask("Should that time be left out?")
    assert held.proposal != "expand"

    times = re.search(r"outage from (.+?) to (.+?) UTC", " ".join(reason.text or "" for reason in held.reasons))
    since, until = (
        datetime.strptime(f"{time_of(0).year} {time}", "%Y %d %B %H:%M").replace(tzinfo=UTC) for time in times.groups()
    )
    test.file["experiment"]["states"] += [
        {"state": "offline", "from": since.isoformat()},
        {"state": "ab", "from": until.isoformat()},
    ]
    test.use(test.file)
    result, asked_again = test.ask("Should that time be left out?")
    assert (result.proposal, asked_again) == ("expand", None)
