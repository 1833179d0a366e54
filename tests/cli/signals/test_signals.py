"""`evidence signals` and `evidence backtest` on lakes in which something goes wrong."""

from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest

from cli.signals.cli import acknowledge
from cli.signals.terminal import render_explanation
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import parse_time
from operations.demo.traffic import HarmName
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.show import signal_words as words
from readout.show.web.page import page
from readout.show.web.signals import incident_page
from signals.backtest import backtest, latest_contract, read_history
from signals.explanation import explain_signal
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.responses import RollbackRecord
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from signals.store import SignalStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.commands import run
from tests.support.pages import Terminal, docs, exchanges, rehearse
from tests.support.readout import lakes as experiments
from tests.support.rehearsal import PLAN
from tests.support.signals.example import SIGNAL, signal_at
from tests.support.signals.incidents import BEGIN, CONTRACT, DETECTORS, HARM, MINUTE, Json, history, replayed, written
from tests.support.terminal import printed
from tests.support.web_server import overview
from unit_metrics.views import connect

pytestmark = pytest.mark.nightly

DAY: Final = 1_440 * MINUTE
PAGE: Final = docs("operating", "planning")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harm", "rule"),
    [
        ("fallbacks", "fallback_guardrail"),
        ("failures", "unanswered_requests"),
        ("failures", "gross_harm"),
        ("latency", "latency_guardrail"),
        ("silence", "telemetry_missing"),
        ("unsafe", "severe_quality_issue"),
    ],
)
def test_a_backtest_finds_a_harm_and_its_query_confirms_the_numbers(harm: HarmName, rule: str, tmp_path: Path) -> None:
    """Only the rules for this harm fire, and the query returns the same numbers as the rule."""
    lake = written(tmp_path / "lake", harm)
    fired = {each["name"]: each["fired"] for each in replayed(lake)["rules"] if each["fired"]}
    others = {"failures": ["unanswered_requests", "gross_harm"], "latency": ["gross_harm"]}
    assert fired.keys() == {rule, *others.get(harm, ())}
    [signal] = map(Signal.model_validate, fired[rule])
    assert (signal.rule, signal.variation) == (rule, "candidate")
    assert 0 < signal.time - HARM < 12 * MINUTE
    about = explain_signal(lake, signal)
    assert len(about["traces"]) == {"silence": 0, "unsafe": 1}.get(harm, 5)
    with closing(connect(lake)) as connection:
        asked = connection.sql(about["query"])
        rows = [dict(zip(asked.columns, row, strict=True)) for row in asked.fetchall()]
    candidate = [row for row in rows if row["variation"] == "candidate"]
    if "share" in signal.evidence.numbers:
        assert candidate[0]["units"] == signal.evidence.numbers["units"]
        assert candidate[0]["share"] == pytest.approx(signal.evidence.numbers["share"], rel=1e-5)
    elif rule == "gross_harm":
        assert candidate[0]["harmed"] == signal.evidence.numbers["harmed"]
        assert candidate[0]["requests"] == signal.evidence.numbers["requests"]
    elif harm == "unsafe":
        assert [row["guardrail"] for row in rows] == ["unsafe_answer"]
    else:
        late = [row for row in rows if row["minute"].timestamp() * 1_000_000 >= HARM]
        assert sum(row["events"] for row in late if row["variation"] == "candidate") < 3, (
            "some outcomes name it wrongly"
        )
        assert sum(row["events"] for row in late) > 100


@pytest.mark.slow
def test_the_chart_of_an_incident_shows_each_minute_by_itself(tmp_path: Path) -> None:
    """A sliding window would rise for 15 minutes after the harm has begun."""
    lake = written(tmp_path / "lake", "failures")
    for rule in (rule for rule in replayed(lake)["rules"] if rule["fired"]):
        charted = explain_signal(lake, Signal.model_validate(rule["fired"][0]))["rule"]
        [curve] = (curve for curve in charted["curves"] if curve["variation"] == "candidate")
        values = {(parse_time(point["at"]) - HARM) // MINUTE: point["value"] for point in curve["points"]}
        assert words.chart_title(charted).endswith(", in each minute")
        assert values[0] < 0.05
        assert min(values[1], values[2]) > 0.15


@pytest.mark.slow
def test_a_backtest_finds_an_ongoing_telemetry_outage(tmp_path: Path) -> None:
    lake = written(tmp_path / "lake")
    last = history(lake).until
    SignalStore(LocalStorage(lake)).mark_evaluated(last + 30 * MINUTE)
    past = read_history(lake, DETECTORS, CONTRACT.version, BEGIN, BEGIN + DAY)
    [silence] = [rule for rule in backtest(DETECTORS, past)["rules"] if rule["fired"]]
    assert silence["name"] == "telemetry_missing"
    assert silence["reached"]["value"] == pytest.approx(30, abs=1)
    assert len(silence["fired"]) == 1


def harmed(lake: Path, units: int) -> Json:
    """Write an experiment that harms one segment of the candidate; return the backtest of the segment's rule."""
    rule = "{attribute: plan, segments: [enterprise], metric: resolved, worseBy: 0.05, minimumUnits: 10}"
    flag = f"{experiments.FLAG}  rollbackWhen: {{harm: {rule}}}\n"
    unlucky = [
        replace(unit, resolved=unit.resolved and (unit.variation, unit.plan) != ("candidate", "enterprise"))
        for unit in experiments.experiment(units)
    ]
    experiments.written(lake, unlucky, flag)
    contract, begin = latest_contract(lake, "answers"), round(experiments.BEGIN.timestamp()) * 1_000_000
    detectors = detectors_of(contract)
    past = read_history(lake, detectors, contract.version, begin, begin + 20 * DAY)
    found: Json = backtest(detectors, past)["rules"][0]
    return found


@pytest.mark.slow
def test_a_backtest_says_that_a_rule_could_not_fire_for_a_small_segment(tmp_path: Path) -> None:
    """The segment has more units than minimumUnits, but too few for a comparison."""
    rule = harmed(tmp_path / "lake", 60)
    assert rule["most_units"] >= 10
    assert words.describe_firings(rule) == "could not"


@pytest.mark.slow
def test_a_backtest_finds_harm_to_a_segment(tmp_path: Path) -> None:
    lake = tmp_path / "lake"
    seen = harmed(lake, 2_000)
    signal = Signal.model_validate(seen["fired"][0])
    assert (signal.variation, signal.segment) == ("candidate", "plan=enterprise")
    about = explain_signal(lake, signal)
    assert about["rule"]["reached"]["variation"] == "candidate"
    with closing(connect(lake)) as connection:
        asked = {row[0]: row[2] for row in connection.sql(about["query"]).fetchall()}
    seen = signal.evidence.numbers
    assert asked == pytest.approx({"candidate": seen["value"], "control": seen["control"]}, rel=1e-5)


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return written(tmp_path_factory.mktemp("healthy") / "lake")


@pytest.mark.slow
def test_a_backtest_names_the_strictest_threshold_that_does_not_fire(healthy: Path) -> None:
    rules = {rule["name"]: rule for rule in replayed(healthy)["rules"]}
    assert [name for name, rule in rules.items() if rule["fired"]] == []
    name, past = "latency_guardrail", history(healthy)
    [detector] = [each for each in DETECTORS if each.name == name]

    def fires(above: float) -> bool:
        return bool(backtest([detector.with_rule(above=above)], past)["rules"][0]["fired"])

    bound = rules[name]["quiet"]
    assert [fires(bound * 0.95), fires(bound)] == [True, False]


def test_a_silence_rule_that_is_too_short_for_the_traffic_could_not_fire(healthy: Path) -> None:
    [detector] = [each for each in DETECTORS if each.kind == "telemetry_missing"]
    [rule] = backtest([detector.with_rule(for_=MINUTE // 10)], history(healthy))["rules"]
    assert words.describe_firings(rule) == "could not"
    assert "it needs 20 units in 6 seconds" in words.verdict(rule)


@pytest.mark.slow
def test_the_readout_shows_signals_before_the_first_metric_window_has_closed(tmp_path: Path) -> None:
    lake, now = written(tmp_path / "lake"), datetime.fromtimestamp(HARM / 1_000_000, UTC)
    SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"flag_key": CONTRACT.flag_key, "time": BEGIN}))
    shown = page(readout(observe(lake, CONTRACT.flag_key, now)))
    assert SIGNAL.summary in shown
    assert "1 of 1 needs a decision" in overview(lake)


@pytest.mark.slow
def test_the_page_on_signals_shows_the_real_output(tmp_path: Path) -> None:
    lake = written(tmp_path / "lake", "fallbacks")
    [found] = [signal for each in replayed(lake)["rules"] for signal in each["fired"]]
    SignalStore(LocalStorage(lake)).add(Signal.model_validate(found))
    terminal = Terminal(tmp_path, {"EVIDENCE_LAKE": str(lake), "EVIDENCE_FLAGS": "examples"})
    for chapter in ("When a signal comes", "Choose thresholds"):
        rehearse(terminal, exchanges(chapter, PAGE))
    assert "<h1>fallback_guardrail would have fired</h1>" in (tmp_path / "backtest.html").read_text()
    assert (
        terminal.type("evidence signals zzz") == "evidence: there is no incident or signal zzz; see: evidence signals\n"
    )
    assert "no lake here" in terminal.type("EVIDENCE_LAKE=nowhere evidence signals")


@pytest.mark.slow
def test_the_chart_keeps_the_original_threshold_after_the_flag_file_changes(healthy: Path) -> None:
    evidence = SIGNAL.evidence.model_copy(update={"since": HARM - 15 * MINUTE, "until": HARM, "bound": 0.3})
    about = {"flag_key": CONTRACT.flag_key, "rule": "fallback_guardrail", "time": HARM, "evidence": evidence}
    assert explain_signal(healthy, SIGNAL.model_copy(update=about))["rule"]["limit"] == 0.3


def test_a_signal_is_explained_after_its_rule_has_changed_kind(healthy: Path) -> None:
    evidence = SIGNAL.evidence.model_copy(update={"since": HARM - 15 * MINUTE, "until": HARM, "bound": 0.3})
    about = {"flag_key": CONTRACT.flag_key, "rule": "telemetry_missing", "time": HARM, "evidence": evidence}
    assert explain_signal(healthy, SIGNAL.model_copy(update=about))["rule"]["limit"] == 10


@pytest.mark.parametrize("has_plan", [True, False])
def test_the_advice_of_an_incident_fits_its_flag(has_plan) -> None:
    text = PLAN.format(key=SIGNAL.flag_key, plan="canary: 5%, test: 14d")
    plan = PlannedFlag(load_contract(text, "flag.yaml")) if has_plan else None
    at = datetime(2026, 6, 10, tzinfo=UTC)
    rollback = RollbackRecord(
        signal_id=SIGNAL.id, variation="candidate", changed_at=at, status="rolled_back", status_at=at, detail=""
    )
    about = dict.fromkeys(("owner", "rule", "query", "incidents"))
    about |= {"signal": SIGNAL.model_dump(mode="json", by_alias=True), "traces": []}

    for step, record in {"advance": rollback, "stop": None}.items():
        status = IncidentStatus(incidents_of([SIGNAL])[0], rollbacks={SIGNAL.id: record} if record else {})
        on_terminal = " ".join(printed(render_explanation(about, status, SIGNAL.time, plan=plan)))
        page = incident_page(status, SIGNAL, SIGNAL.time, about, plan=plan)
        command = f"evidence release {step} {SIGNAL.flag_key}"
        assert (command in " ".join(on_terminal.split()), f"<code>{command}</code>" in page) == (has_plan, has_plan)
        assert ("in your flag service" in page) == (step == "advance" and not has_plan)


@pytest.mark.slow
def test_an_acknowledgement_names_its_user_as_a_release_step_does(tmp_path: Path, monkeypatch) -> None:
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    SignalStore(storage).add(SIGNAL.model_copy(update={"kind": "severe_issue"}))
    for name in ("USER", "USERNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LOGNAME", "ada")
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path))
    acknowledge(SIGNAL.id, "a drill")
    assert SignalStore(storage).reviews()[SIGNAL.id].acknowledgement.by == "ada"


@pytest.mark.slow
def test_an_incident_is_listed_once_and_its_id_acknowledges_all_its_signals(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    store = SignalStore(storage)
    issues = [signal_at(minute, minute + 30, kind="severe_issue", rule=f"r{minute}") for minute in (0, 40, 80, 500)]
    for issue in issues:
        store.add(issue)
    first, _ = store.incidents()

    def type_(*arguments: str) -> str:
        return run({"EVIDENCE_LAKE": str(tmp_path), "COLUMNS": "200"}, "signals", *arguments).stdout

    listed = type_()
    assert (listed.count("awaits acknowledgement"), listed.count("3 signals in")) == (2, 1)
    assert "still has 2 signals to acknowledge" in type_("ack", issues[0].id, "--why", "a drill")
    assert type_("ack", first.id[:8], "--why", "a drill").count("Acknowledged") == 2
    assert [review.acknowledgement is None for review in store.reviews().values()] == [False, False, False, True]
