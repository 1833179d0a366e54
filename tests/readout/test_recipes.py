"""The code and the flag files of docs/recipes.md work together, from the client to the readout."""

import re
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from contracts.yaml.lines import read_yaml
from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from readout.decide.plan import plan, planning_inputs
from readout.observe.lake import observe
from tests.support import ROOT
from tests.support.readout.releases import MINUTE, MODELS, SOLVED, Play, at, metric, row

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs" / "recipes.md").read_text()
SECTIONS = dict(section.split("\n", 1) for section in PAGE.split("\n## ")[1:])
SEARCH = SimpleNamespace(function=SimpleNamespace(name="search"))
MEASURED = {
    name: metric(field, "mean", "sum", "decrease", event="ai_model_call", margin="200%")
    for name, field in {"calls": "modelCalls", "cost": "estimatedCost"}.items()
}


def blocks(title, language):
    return "".join(re.findall(rf"```{language}\n(.*?)```", SECTIONS[title], re.DOTALL))


def fields(title):
    return read_yaml(blocks(title, "yaml") or "candidate: {modelRoute: gpt-5}", "recipes.md").content


def reply(model, tool_calls=()):
    message = SimpleNamespace(content="hard", tool_calls=tool_calls)
    choice = SimpleNamespace(message=message, finish_reason="tool_calls" if tool_calls else "stop")
    usage = {"prompt_tokens": 10, "completion_tokens": 1}
    return SimpleNamespace(object="chat.completion", model=f"{model}-2025-08-07", choices=[choice], usage=usage)


class Service(MemoryPublisher):
    """Runs a recipe's code, and publishes to a lake."""

    def __init__(self, play, title):
        super().__init__()
        self.play = play
        self.is_flaky = title == "Retries"
        self.attempts = 0
        self.evidence = Evidence(self, clock=lambda: at(play.now).timestamp(), prices=lambda _: 1)
        self.code = {"evidence": self.evidence, "complete": self.complete, "call_tool": str}
        self.code |= {"cache": {}, "ROUTING_PROMPT": ""}
        exec(blocks(title, "python"), self.code)  # noqa: S102 - our own page
        self.code["datetime"] = SimpleNamespace(now=lambda _: at(play.now))

    def publish(self, message):
        self.play.lab.publish(f"{message.kind}s", message.value)
        return True

    def complete(self, model, messages, **options):
        self.attempts += 1
        if self.is_flaky and self.attempts % 2:
            raise ConnectionError
        return reply(model, [SEARCH] if options and len(messages) == 1 else ())

    def assignments(self, count):
        for self.play.now, unit, variation in self.play.units(0, 2, count):  # noqa: B020 - the clock
            yield Assignment("route", unit, variation, "user", promised=Route(prompt_version="p1"))


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("title", "function", "calls"),
    [
        ("An agent with tools", "agent", 2),
        ("Several models", "plan_and_work", 2),
        ("A router", "routed", 2),
        ("Retries", "retried", 1),
        ("A cache", "cached", 0.1),
    ],
)
def test_a_better_feature_is_expanded(tmp_path, title, function, calls):
    play = Play(tmp_path, routes=fields(title), metrics={"solved": SOLVED, **MEASURED}, minimumUnits=50)
    service = Service(play, title)
    for assignment in service.assignments(200):
        is_candidate = assignment.variation == "candidate"
        if is_candidate:
            service.code[function](assignment, [assignment.unit_id[-1]])
        else:
            with service.evidence.run(assignment) as run:
                run.answered(reply("gpt-4o"))
        service.evidence.outcome(assignment, "done", {"solved": play.rng.random() < 0.3 + 0.6 * is_candidate})

    result = play.read()
    assert result.next_step == "expand"
    assert row(result, "calls").value == row(result, "cost").value == pytest.approx(calls, abs=0.03)
    assert result.proofs[1].text.startswith("100% of candidate's calls ran its route")


@pytest.mark.nightly
@pytest.mark.parametrize(("failing", "verdict"), [("refund", "worse"), ("search", "as_good")])
def test_a_tools_failures_are_a_guardrail_even_if_the_flag_lists_its_attributes(tmp_path, failing, verdict):
    recipe = fields("A tool's failures")
    play = Play(tmp_path, **recipe | {"metrics": {"solved": SOLVED, **recipe["metrics"]}}, attributes=["plan"])
    service = Service(play, "A tool's failures")
    for number, assignment in enumerate(service.assignments(1500)):
        with service.evidence.run(assignment) as run:
            run.answered(reply(MODELS[assignment.variation]))
            for tool in ("refund", "search")[: number % 3]:
                with suppress(KeyError), run.tool(tool):
                    if play.rng.random() < (1 if (tool, assignment.variation) == (failing, "candidate") else 0.4):
                        raise KeyError
    play.call(10, "later", "control")  # all windows have ended
    assert row(play.read(), "refund_failed").verdict == verdict


def test_the_wait_for_a_check_counts_as_latency(tmp_path, monkeypatch):
    latency = metric("latencyMs", "mean", "mean", "decrease", event="ai_model_call", margin="20%")
    metrics = {"solved": SOLVED, "latency": latency}
    play = Play(tmp_path, routes=fields("A checked answer"), metrics=metrics, guardrailMetrics=["latency"])
    service = Service(play, "A checked answer")

    def is_safe(_):
        monkeypatch.setattr(time, "perf_counter", lambda: real_clock() + 100)
        return True

    real_clock = time.perf_counter
    service.code["is_safe"] = is_safe
    for assignment in service.assignments(200):
        if assignment.variation == "candidate":
            service.code["checked"](assignment, [])
            monkeypatch.undo()
        else:
            with service.evidence.run(assignment) as run:
                run.answered(reply("gpt-4o"))

    result = row(play.read(), "latency")
    assert result.control_value < 100_000 <= result.value
    assert result.verdict == "worse"


@pytest.mark.nightly
@pytest.mark.parametrize("title", ["Thumbs", "A sampled judge", "Few large accounts"])
def test_harm_is_rolled_back(tmp_path, title):
    [name] = metrics = fields(title)
    play = Play(tmp_path, metrics=metrics, primaryMetric=name, guardrailMetrics=[], minimumUnits=30)
    service = Service(play, title)
    for assignment in service.assignments(80 if name == "solved" else 600):
        play.expose(play.now, assignment.unit_id, assignment.variation)
        is_candidate = assignment.variation == "candidate"
        are_good = play.rng.random(10) < 0.7 - 0.4 * is_candidate
        if name == "liked" and play.rng.random() < 0.25 + 0.25 * is_candidate:
            service.code["rated"](assignment, are_good[0], f"of {assignment.unit_id}")
        if name == "score" and play.rng.random() < 0.2:
            service.code["judged"](assignment.unit_id, at(play.now), are_good.mean())
        for solved in are_good if name == "solved" else ():
            service.evidence.outcome(assignment, "ticket", {"solved": solved})
    play.call(10, "later", "control")  # all windows have ended
    assert play.read().next_step == "roll_back"


@pytest.mark.nightly
def test_a_thumb_can_be_changed_or_withdrawn(tmp_path):
    play = Play(tmp_path, metrics=fields("Thumbs"), primaryMetric="liked", guardrailMetrics=[], minimumUnits=30)
    service = Service(play, "Thumbs")
    for number, assignment in enumerate(service.assignments(240)):
        play.expose(play.now, assignment.unit_id, assignment.variation)
        for up in ([True, False], [True, None], [False, True])[number % 3]:
            play.now += MINUTE / 60
            service.code["rated"](assignment, up, f"request {number}")
    play.call(10, "later", "control")  # all windows have ended

    result = row(play.read(), "liked")
    assert (result.control_value, result.value) == pytest.approx((0.5, 0.5), abs=0.05)  # not two thirds


def serve_users(play):
    """Serve users of whom a few are heavy. The candidate solves more, at the same cost and speed."""
    service = Service(play, "A test on users")
    for number, assignment in enumerate(service.assignments(300)):
        for _ in range(40 if number % 30 == 0 else 1):
            with service.evidence.run(assignment) as run:
                play.now += MINUTE / 60
                run.answered(reply(MODELS[assignment.variation]))
            service.code["finished"](assignment, play.rng.random() < 0.3 + 0.6 * (assignment.variation == "candidate"))


@pytest.mark.nightly
def test_heavy_users_do_not_delay_the_cost_verdict_in_a_test_on_users(tmp_path):
    play = Play(tmp_path, **fields("A test on users"), minimumUnits=100)
    serve_users(play)
    result = play.read()
    assert [row(result, name).verdict for name in ("solved", "cost", "total_cost")] == ["better", "as_good", "open"]
    assert row(result, "latency").known == 1

    observed = observe(tmp_path, "route", at(play.now))
    bottleneck = plan(play.contract(guardrailMetrics=["cost", "total_cost"]), planning_inputs(observed)).bottleneck
    assert bottleneck.name == "total_cost"
    assert "aggregate: mean" in bottleneck.remedy
    assert plan(play.contract(), planning_inputs(observed)).bottleneck.name != "total_cost"


def test_the_documented_metrics_read_the_events_that_the_client_publishes(tmp_path):
    table = re.findall(r"\| (.*) \| `(\{event.*\})`", (ROOT / "docs" / "defining-metrics.md").read_text())
    of_requests = [text for title, text in table if re.search("answer|latency|cost|return", title)]
    metrics = {f"m{number}": read_yaml(text, "defining-metrics.md").content for number, text in enumerate(of_requests)}
    play = Play(tmp_path, metrics=metrics, primaryMetric="m0", guardrailMetrics=[])
    service = Service(play, "A test on users")
    assignments = [*service.assignments(20)]
    for _ in range(8):
        for assignment in assignments:
            with service.evidence.run(assignment) as run:
                run.answered(reply(MODELS[assignment.variation]))
        play.now += 1

    play.work()
    measured = observe(tmp_path, "route", at(play.now)).candidates["candidate"].metrics
    assert len(measured) == 4
    for name, stats in measured.items():
        assert all(sample.units_with_rows == sample.units > 0 for sample in stats.overall), metrics[name]
