"""`evidence unit`: the records of a unit, their fates, and whether the unit counts."""

import json
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Final

import pytest

from cli.main import main
from contracts.dead_letters import REASONS as OF_DEAD_LETTERS
from contracts.durations import DAY
from contracts.errors import UnknownUnit
from contracts.fates import UNJOINED_REASONS
from contracts.wire.partitioners import murmur2_partition
from operations.serve.content import render_unit
from readout.observe.unit.path import explain_unknown_unit
from readout.show.unit_words import headline, metric_value
from readout.show.web.unit import unit_page
from readout.unit_result import REASONS, PathOfUnit
from runtime.settings import Settings
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import open_lake
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, NOON, Lab, contract, exposure, outcome
from tests.support.readout.lakes import joined
from tests.support.readout.releases import COST, SOLVED, Play, metric
from tests.support.readout.slicing import PartitionedPlay
from tests.support.readout.unit_lakes import HOSTILE, written
from tests.support.readout.units import read_unit_path
from unit_metrics.views import read_experiment

pytestmark = pytest.mark.nightly

TWICE: Final = """\
twice  route

Counts in the readout as control
It was exposed to another variation later. It counts all the same.

   time (UTC)           record    fate
────────────────────────────────────────────────────────────────
1   7 Jun 01:00:00  ┌   exposure  joined  control · a, p, r
2         02:00:00  │┌  exposure  joined  candidate · b, p, r
3         03:00:00  ││  outcome   joined  candidate · resolved 1
    8 Jun 01:00:00  └│  window            control · ended
          02:00:00   └  window            candidate · ended

metric     value   from record
──────────────────────────────
Resolved     yes   3
"""


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return written(tmp_path_factory.mktemp("lake"))


@pytest.fixture(scope="module")
def path(lake: Path) -> Callable[[str], PathOfUnit]:
    return cache(partial(read_unit_path, lake))


def run(lake: Path, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setenv("EVIDENCE_LAKE", str(lake))
    monkeypatch.setattr("sys.argv", ["evidence", "unit", *arguments])
    with pytest.raises(SystemExit) as exited:
        main()
    return int(exited.value.code or 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "answer", "why"),
    [
        ("clean", "Counts in the readout as control", ""),
        ("twice", "Counts in the readout as control", "It was exposed to another variation later."),
        ("fell back", "Counts in the readout as candidate", "A fallback ran"),
        ("too late", "Counts in the readout as control", ""),
        (HOSTILE, "Counts in the readout as control", "Its window of control has no outcome."),
        ("open", "Counts in the readout as candidate", ""),
        ("excluded", "Does not count in the readout: its exposure names another kind of unit than the flag file", ""),
        ("refused", "Does not count in the readout: its exposure has a missing or wrong field", ""),
        ("nobody", "Does not count in the readout: it has no exposure, so no variation is known to have run", ""),
    ],
)
def test_the_output_starts_with_whether_the_unit_counts(
    path: Callable[[str], PathOfUnit], unit: str, answer: str, why: str
) -> None:
    (under,) = path(unit).flags
    assert headline(under) == answer
    assert why in under.why


def test_every_record_has_its_fate(path: Callable[[str], PathOfUnit]) -> None:
    """A record with a misspelt flag is listed too, because the unit has only one flag."""
    (under,) = path("clean").flags
    assert [(each.place, each.fate, each.reason) for each in under.records] == [
        ("exposures/0/0", "joined", None),
        ("outcomes/0/0", "joined", None),
        ("outcomes/0/1", "joined", None),
        ("outcomes/0/2", "unjoined", "duplicate"),
        ("outcomes/0/3", "refused", "unknown_flag"),
    ]


def test_a_metric_names_the_record_that_gave_its_value(path: Callable[[str], PathOfUnit]) -> None:
    (metric,) = path("clean").flags[0].metrics
    assert (metric.value, metric.is_known, metric.records) == (1.0, True, ["outcomes/0/1"])


@pytest.mark.slow
def test_a_late_record_counts_for_its_metric(path: Callable[[str], PathOfUnit]) -> None:
    (metric,) = path("too late").flags[0].metrics
    assert (metric.value, metric.records) == (1.0, ["outcomes/0/9"])


@pytest.mark.slow
def test_a_metric_of_an_open_window_is_not_known(path: Callable[[str], PathOfUnit]) -> None:
    (metric,) = path("open").flags[0].metrics
    assert (metric.value, metric.is_known) == (None, False)


def test_metric_names_may_differ_only_in_case(tmp_path: Path) -> None:
    alike = FLAG + FLAG.splitlines()[-1].replace("resolved:", "Resolved:")
    lab = Lab(contracts=(contract(alike),))
    lab.publish("exposures", exposure("u", 1))
    lab.publish("outcomes", outcome("u", 2))
    lake = joined(tmp_path, lab, everything=True)
    assert [(each.name, each.value) for each in read_unit_path(lake, "u").flags[0].metrics] == [
        ("resolved", 1.0),
        ("Resolved", 1.0),
    ]


@pytest.mark.slow
def test_a_unit_under_two_flags_has_a_timeline_for_each(path: Callable[[str], PathOfUnit]) -> None:
    found = path("both").flags
    assert [(each.flag_key, each.counts_as, len(each.records)) for each in found] == [
        ("other", "candidate", 2),
        ("route", "control", 2),
    ]


@pytest.mark.slow
def test_a_record_without_a_flag_counts_for_each_flag(path: Callable[[str], PathOfUnit]) -> None:
    metrics = [metric for under in path("both").flags for metric in under.metrics]
    assert [(each.name, each.value, each.records) for each in metrics] == [
        ("resolved", 1.0, ["outcomes/0/7"]),
        ("refunds", None, []),  # reads the events of the customer
        ("resolved", 1.0, ["outcomes/0/7"]),
    ]


@pytest.mark.slow
def test_the_terminal_shows_windows_beside_the_records(
    lake: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(lake, monkeypatch, "twice") == 0
    assert capsys.readouterr().out.strip() == TWICE.strip()


@pytest.mark.slow
def test_json_has_the_same_content_as_the_terminal_output(
    lake: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(lake, monkeypatch, "fell back", "--json") == 0
    found = json.loads(capsys.readouterr().out)
    assert found["unit_id"] == "fell back"
    assert found["flags"][0]["windows"][0]["marks"] == ["fallback_contaminated"]


@pytest.mark.slow
def test_exposures_link_to_their_traces(
    lake: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pattern = "https://traces.example.com/{traceId}?tab=1"
    monkeypatch.setenv("EVIDENCE_TRACE_URL", pattern)
    assert run(lake, monkeypatch, "fell back") == 0
    assert "trace of 1  https://traces.example.com/a%2F%3Cb%3E?tab=1\n" in capsys.readouterr().out
    assert '<a href="https://traces.example.com/a%2F%3Cb%3E?tab=1">trace</a>' in unit_page(
        read_unit_path(lake, "fell back"), pattern
    )
    assert "trace a/&lt;b&gt;" in unit_page(read_unit_path(lake, "fell back"))


@pytest.mark.slow
def test_in_a_large_lake_the_records_are_printed_before_all_units_are_read(lake, monkeypatch, capsys) -> None:
    monkeypatch.setattr("readout.observe.unit.path.MAX_QUICK_RECORDS", 1)
    printed_first = []

    def note_and_read(*arguments, **options):
        printed_first.append(capsys.readouterr().out)
        return read_experiment(*arguments, **options)

    monkeypatch.setattr("readout.observe.unit.path.read_experiment", note_and_read)
    assert run(lake, monkeypatch, "twice") == 0

    title, verdict, records, metrics = TWICE.split("\n\n")
    assert printed_first[0].startswith(f"{title}\n\n{records}\n\nReading all units")
    assert capsys.readouterr().out.strip() == f"{title}\n\n{verdict}\n\n{metrics}".strip()

    assert run(lake, monkeypatch, "twice", "--json") == 0
    assert printed_first[1] == ""
    assert json.loads(capsys.readouterr().out)["flags"][0]["counts_as"] == "control"


@pytest.mark.slow
def test_in_a_large_lake_the_page_has_the_records_and_links_to_the_rest(lake, monkeypatch) -> None:
    monkeypatch.setattr("readout.observe.unit.path.MAX_QUICK_RECORDS", 1)
    settings = Settings(lake=lake)
    assert "Counts in the readout as" in render_unit(settings, "fell back", in_full=True)

    monkeypatch.delattr("readout.observe.unit.path.read_experiment")
    page = render_unit(settings, "fell back", in_full=False)
    assert "a fallback" in page
    assert '<a href="./?unit=fell%20back&amp;full">' in page
    assert "Does not count" not in page


@pytest.mark.slow
def test_a_unit_is_read_from_its_own_part_of_a_large_lake(tmp_path, monkeypatch) -> None:
    play = PartitionedPlay(tmp_path)
    play.traffic(0, 1, 30)
    play.work()
    monkeypatch.setattr("unit_metrics.tasks.reader.ROWS_PER_PART", 1)

    units = [f"u{number}" for number in range(1, 10)]
    one_per_partition = dict(zip(murmur2_partition(units, 3).tolist(), units, strict=True))
    costs = dict(play.ask("SELECT unit_id, metrics['cost'] FROM facts"))
    assert len(one_per_partition) == 3
    for unit in one_per_partition.values():
        assert read_unit_path(tmp_path, unit).flags[0].metrics[1].value == costs[unit]


@pytest.mark.slow
def test_a_unit_id_is_escaped(lake: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(lake, monkeypatch, HOSTILE) == 0
    assert capsys.readouterr().out.startswith(r"<b>'\x1b[1m\u202e  route")
    shown = unit_page(read_unit_path(lake, HOSTILE))
    assert "Counts in the readout as control" in shown
    assert r"<b>&#34;&lt;b&gt;&#39;\x1b[1m\u202e&#34;</b>" in shown
    assert "\u202e" not in shown


@pytest.mark.slow
def test_a_metric_name_is_escaped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lab = Lab(contracts=(contract(FLAG.replace("resolved:", '"spent [/usd]":')),))
    lab.publish("exposures", exposure("u", 1))
    assert run(joined(tmp_path, lab), monkeypatch, "u") == 0
    assert "\nSpent [/usd]  " in capsys.readouterr().out


@pytest.mark.slow
def test_an_unknown_unit_is_an_error_in_one_line(
    lake: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(lake, monkeypatch, "claen'") == 1
    assert capsys.readouterr().err == "evidence: the lake has no record of claen'; similar IDs: 'clean'\n"


@pytest.mark.slow
def test_deleted_facts_and_records_are_not_reported_as_missing(tmp_path: Path) -> None:
    storage = LocalStorage(written(tmp_path))

    def expire(keep: RetentionPolicy) -> None:
        base = recover_partition(storage, 0)
        assert base is not None
        RetentionEnforcer(storage, keep, clock=lambda: NOON + 3 * DAY, new_id=lambda: "ab").expire(base)

    expire(RetentionPolicy(facts=2 * DAY))
    assert read_unit_path(tmp_path, "twice").flags[0].why == "its fact was deleted because of its age"
    expire(RetentionPolicy(events=2 * DAY))
    with pytest.raises(UnknownUnit, match="unless it is from before 2026-06-09"):
        read_unit_path(tmp_path, "twice")


def test_a_lake_without_records_says_so(tmp_path: Path) -> None:
    open_lake(LocalStorage(tmp_path), lambda: "lake")
    assert str(explain_unknown_unit(tmp_path, "u")) == (
        "the lake has no record of u, nor of any other unit yet; see: evidence status"
    )


def test_every_reason_has_a_message() -> None:
    assert REASONS.keys() == {*OF_DEAD_LETTERS, *UNJOINED_REASONS, "rerouted"}


@pytest.mark.slow
@pytest.mark.parametrize(("aggregate", "value", "cited"), [("sum", 3, [0, 3]), ("max", 2, [3]), ("first", 1, [0])])
def test_a_metric_cites_no_record_that_an_outage_leaves_out(tmp_path, aggregate, value, cited):
    metrics = {"solved": SOLVED, "cost": metric("amount", "mean", aggregate, "decrease", "3d", event="billed")}
    play = Play(tmp_path, metrics=metrics, states=[("ab", 0), ("offline", 1), ("ab", 1.5)])
    for day in (0, 1.1, 2):
        play.expose(day, "u", "control")
    for day, amount in (0.1, 1), (1.2, 100), (1.7, 200), (2.1, 2):
        play.send("outcomes", day, "u", "control", event="billed", amount=amount)
    play.call(0, "unaffected", "control")
    play.traffic(3.9, 4, 10)
    play.work()

    [under] = read_unit_path(tmp_path, "u").flags
    assert (under.metrics[1].value, under.metrics[1].records) == (value, [f"outcomes/0/{offset}" for offset in cited])
    assert under.why.startswith("Its records from an outage are left out")
    assert read_unit_path(tmp_path, "unaffected").flags[0].why == ""


def _with_customers(root, **fields):
    refunded = metric(None, "proportion", "happened", "decrease", event="refund", unit="customer_id")
    play = Play(root, metrics={"solved": SOLVED, "cost": COST, "refunded": refunded}, **fields)
    play.call(0.5, "a", "candidate", ran={"attributes": {"customer_id": "c1"}})
    play.send("outcomes", 0.51, "c1", None, event="refund")
    play.traffic(1, 2, 2)
    return play


@pytest.mark.slow
def test_a_customer_counts_although_one_of_its_events_names_the_flag(tmp_path):
    play = _with_customers(tmp_path)
    play.send("outcomes", 0.52, "c1", "candidate", event="survey", score=3)
    play.work()
    [under] = read_unit_path(tmp_path, "c1").flags
    assert (under.counts_as, [each.value for each in under.metrics]) == ("candidate", [1])
    assert [record.fate for record in under.records] == ["by_unit", "unjoined"]


@pytest.mark.slow
def test_the_output_explains_why_a_canary_customer_does_not_count(tmp_path):
    _with_customers(tmp_path, states=[("canary", 0), ("ab", 1)]).work()
    [under] = read_unit_path(tmp_path, "c1").flags
    assert (under.flag_key, under.counts_as) == ("route", None)
    assert "in the state canary" in under.why


@pytest.mark.slow
def test_a_customer_is_shown_with_its_first_assigned_unit(tmp_path: Path) -> None:
    refunded = {"event": "refund", "kind": "proportion", "aggregate": "happened", "goal": "decrease", "window": "1h"}
    refunded["unit"] = "customer_id"
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": COST, "refunded": refunded})
    for day, unit, variation, customer in [
        (0, "a", "candidate", "c1"),
        (0.01, "b", "control", "c1"),
        (1, "c", "control", "c2"),
    ]:
        play.call(day, unit, variation, ran={"attributes": {"customer_id": customer}})
    play.send("outcomes", 0.02, "c1", None, event="refund")
    play.work()

    [under] = read_unit_path(tmp_path, "c1").flags
    assert (under.counts_as, "It entered with a on 8 June" in under.why) == ("candidate", True)
    assert [(each.name, each.value, each.records) for each in under.metrics] == [("refunded", 1, ["outcomes/0/3"])]
    assert [under.counts_as for under in read_unit_path(tmp_path, "c2").flags] == ["control"]


def _compared(play, unit, column):
    return play.ask(f"SELECT weight > 0, {column} FROM comparison_route WHERE unit_id = '{unit}'")  # noqa: S608 - ours


@pytest.mark.slow
def test_a_unit_that_entered_after_a_rollback_does_not_count(tmp_path):
    play = Play(tmp_path)
    play.call(0.5, "before", "control", rate=1)
    play.traffic(0, 1, 200)
    play.call(1.5, "after", "control", rate=1)
    play.traffic(1, 2, 200, {"control": 1})
    play.work()

    assert [_compared(play, unit, "solved") for unit in ("before", "after")] == [[(True, 1)], [(False, 1)]]
    assert [headline(*read_unit_path(tmp_path, unit).flags) for unit in ("before", "after")] == [
        "Counts in the readout as control",
        "Does not count in the readout: it entered while only one of the compared variations got new units",
    ]


@pytest.mark.slow
def test_a_value_is_left_out_if_a_rollback_cut_its_window_short(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": COST | {"window": "1d"}})
    for day, unit, variation in play.units(0, 2, 400):
        play.call(day, unit, variation)
        play.call(day + 0.5, unit, variation if day < 1.5 else "control")
    for day, unit in (0.5, "whole"), (1.8, "cut"):
        play.call(day, unit, "control", rate=1)
    play.traffic(2, 4, 400, {"control": 1})
    play.work()

    assert [_compared(play, unit, "cost IS NULL") for unit in ("whole", "cut")] == [[(True, False)], [(True, True)]]
    assert read_unit_path(tmp_path, "whole").flags[0].metrics[1].left_out is None
    solved, cost = read_unit_path(tmp_path, "cut").flags[0].metrics
    assert (solved.value, cost.value, cost.left_out) == (1, None, "interrupted")
    assert metric_value(cost) == "left out: a variation stopped in its window"


@pytest.mark.slow
@pytest.mark.parametrize("whose", [None, "customer_id"])
def test_a_silent_source_gives_no_value(tmp_path, whose):
    refunded = metric(None, "proportion", "happened", "decrease", event="refund", **({"unit": whose} if whose else {}))
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": COST, "refunded": refunded})
    for day, unit, variation in play.units(0, 3, 900):
        play.call(day, unit, variation, ran={"attributes": {"customer_id": f"of {unit}"}})
        if play.count % 2 and not 1 <= day < 2:
            play.send("outcomes", day + 0.01, f"of {unit}" if whose else unit, None, event="refund")
    play.work()

    for unit, value, left_out in ("u100", 0, None), ("u450", None, "uncovered"):
        owner = f"of {unit}" if whose else unit
        assert _compared(play, owner, "refunded") == [(True, value)]
        for asked in {unit, owner}:
            found = read_unit_path(tmp_path, asked).flags[0].metrics[-1]
            assert (found.value, found.left_out) == (value, left_out)
