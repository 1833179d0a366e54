"""A rejected record is missing until something shows that it has arrived."""

import json

import pytest

from contracts.wire.positions import PositionSet
from readout.decide.readout import readout
from readout.observe.lake import observe
from sinks.replay_ledger import ReplayLedger
from tests.support.importing_user import User, tickets
from tests.support.readout.damage import DamagePlay
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, said

pytestmark = pytest.mark.slow

FAULTS = {"no zone": {"timestamp": "2026-06-07T12:00:00"}, "no event": {"event": None}}
ROUTE = {"modelRoute": "b", "promptVersion": "p1", "retrievalProfile": "r1", "fallbackUsed": False}


class TaskPlay(Play):
    """Each user solves two of four tasks at the same time. The candidate's unsolved tasks are rejected."""

    def __init__(self, root, fault, *, solved=(False, True, False, True), has_ids=True):
        super().__init__(root, metrics={"solved": metric("solved", "mean", "mean", "increase")}, guardrailMetrics=[])
        self.unsolved = []
        self.letters = PositionSet()
        for day, unit, variation in self.units(0, 2, 400):
            self.expose(day, unit, variation)
            for task, is_solved in enumerate(solved):
                fields = {"event": "done", "eventId": str(task) if has_ids else None, "solved": is_solved}
                if variation == "candidate" and not is_solved:
                    offset = len(self.lab.logs["outcomes"])
                    self.letters.add((1, "outcomes", 0, offset))
                    self.lab.record_times["outcomes", offset] = int(at(day).timestamp() * 1e6)
                    self.unsolved.append((day + MINUTE, unit, fields))
                    fields = fields | fault
                self.send("outcomes", day + MINUTE, unit, **{"variation": variation} | fields)

    def publish_again(self):
        for day, unit, fields in self.unsolved:
            self.send("outcomes", day, unit, "candidate", **fields)

    def replay(self):
        ledger = ReplayLedger(self.storage, "replay")
        ledger.read_sent()
        ledger.begin(self.letters, {topic: {0: len(log)} for topic, log in self.lab.logs.items()})
        self.publish_again()
        ledger.finish(self.letters)


@pytest.mark.nightly
@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_rejected_records_are_missing_until_the_lake_has_their_replay(tmp_path, fault):
    play = TaskPlay(tmp_path, fault, solved=(True, True, False, False))
    play.work()
    ReplayLedger(play.storage, "dismissal").dismiss(play.letters, 0)
    result = play.read()
    assert (result.next_step, row(result).value) == ("pause", 1)
    assert f"{len(play.letters)} of candidate" in said(result)

    play.replay()
    assert readout(observe(tmp_path, "route", at(play.now))).next_step == "pause"
    result = play.read()
    assert (result.next_step, row(result).value) == ("continue", 0.5)
    assert "no record is missing" in str(result.proofs)


@pytest.mark.nightly
def test_another_event_of_the_same_moment_replaces_no_rejected_record(tmp_path):
    play = TaskPlay(tmp_path, FAULTS["no event"], solved=(False, False, True, True))
    assert play.read().next_step == "pause"

    play.publish_again()
    assert "no record that the test needs is missing" in str(play.read().proofs)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "fault",
    [{"variation": "canddate"}, {"flagKey": None, "experimentKey": "first", **FAULTS["no zone"]}],
    ids=["misspelt variation", "only the experiment"],
)
def test_a_rejected_record_counts_however_it_names_its_variation(tmp_path, fault):
    play = TaskPlay(tmp_path, fault, solved=(True, False))
    result = play.read()
    assert result.next_step == "pause"
    assert f"{len(play.letters)} of candidate" in said(result)

    play.replay()
    assert "no record is missing" in str(play.read().proofs)


def test_units_of_a_variation_that_the_flag_file_lacks_hold_no_test(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 4, 1_200, gain=0.2)
    for unit in range(300):
        play.send("outcomes", 1, f"other{unit}", "holdout", event="done")
    assert play.read().next_step == "expand"


def test_a_copy_with_the_same_id_clears_an_undated_record(tmp_path):
    play = TaskPlay(tmp_path, FAULTS["no zone"])
    play.publish_again()
    result = play.read()
    assert (result.next_step, row(result).value) == ("continue", 0.5)


def test_a_team_that_publishes_undated_records_without_ids_again_is_told_how_to_go_on(tmp_path):
    play = TaskPlay(tmp_path, FAULTS["no zone"], solved=(True, False), has_ids=False)
    play.publish_again()
    result = play.read()
    assert result.next_step == "pause"
    assert (
        "other copies, or they do not matter, run evidence dlq waive --flag route --reason schema_violation --why TEXT"
        in said(result)
    )


def test_a_few_rejected_records_hold_no_healthy_test(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 4, 1_200, gain=0.2)
    for unit in range(3):
        play.lab.record_times["outcomes", len(play.lab.logs["outcomes"])] = int(at(1).timestamp() * 1e6)
        play.send("outcomes", 1, f"u{unit}", "candidate", event="done", **FAULTS["no zone"])
    result = play.read()
    assert result.next_step == "expand"
    assert "3 records were rejected or lost" in str(result.proofs)


@pytest.mark.nightly
def test_a_later_file_replaces_the_rows_that_an_import_has_skipped(tmp_path):
    user = User(tmp_path)
    rows = tickets(40)
    for name in ("x.csv", "again.csv"):
        user.imports(name, *rows[:-3], *(row | {"time": "timeout"} for row in rows[-3:]), flag="x")
        assert "3 rows were skipped" in str(user.readout("x").proofs)
    user.imports("corrected.csv", *rows, flag="x")
    assert "no row that the test needs is missing" in str(user.readout("x").proofs)
    user.imports("uncorrected.csv", *rows[:-3], *(row | {"time": "timeout"} for row in rows[-3:]), flag="x")
    assert "no row that the test needs is missing" in str(user.readout("x").proofs)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("named", "rejected_unit", "next_step"),
    [(False, "{}", "pause"), (False, "stranger of {}", "continue"), (True, "{}", "pause")],
    ids=["of the test's units", "of other units", "while valid events name the flag"],
)
def test_rejected_outcomes_without_a_flag(tmp_path, named, rejected_unit, next_step):
    play = Play(tmp_path, metrics={"solved": metric("solved", "mean", "mean", "increase")}, guardrailMetrics=[])
    rejected = []
    for day, unit, variation in play.units(0, 2, 400):
        play.expose(day, unit, variation)
        for is_solved in (True, False):
            play.send("outcomes", day + MINUTE, unit, named and variation, event="done", solved=is_solved)
        if variation == "candidate":
            rejected.append((day + 2 * MINUTE, rejected_unit.format(unit), None))
            play.send("outcomes", *rejected[-1], event=None, solved=False)
    assert play.read().next_step == next_step

    for place in rejected:
        play.send("outcomes", *place, event="other", solved=False)
    assert "no record that the test needs is missing" in str(play.read().proofs)


def reject(play, published, unit, variation="candidate", day=1, **fields):
    """Publish an outcome that is invalid unless `fields` has its name."""
    play.lab.record_times["outcomes", len(play.lab.logs["outcomes"])] = int(at(published).timestamp() * 1e6)
    play.send("outcomes", day, unit, variation, **fields)


def count_missing(play, **options):
    play.work()
    return observe(play.root, "route", at(play.now), **options).losses.refused


UNDATED = {"event": "done", **FAULTS["no zone"]}
BAD_ID = {"event": "done", "eventId": "x" * 300}
VERSION = "evidence.version"
COPIES = {
    # What is rejected twice, a valid event that was published before, and how many records are then missing.
    "same ID": (UNDATED | {"eventId": 7}, {"eventId": "7"}, 0),
    "other ID": ({"eventId": "a"}, {"eventId": "b"}, 1),
    "same ID, other name": (UNDATED | {"eventId": "a"}, {"eventId": "a", "event": "opened"}, 1),
    "same time": ({}, {}, 0),
    "other time": ({}, {"day": 1.01}, 1),
    "same name": (BAD_ID, {}, 0),
    "other name": (BAD_ID, {"event": "billed"}, 1),
    "number that may be no ID": ({"event_id": 7}, {"event_id": 7}, 0),
    "nothing to compare": (UNDATED, {}, 2),
    "same version": ({"eventId": "a", VERSION: 1}, {"eventId": "a", VERSION: 1}, 0),
    "original": ({"eventId": "a", VERSION: 1}, {"eventId": "a"}, 1),
    "earlier version": ({VERSION: 2}, {VERSION: 1}, 1),
}


def test_a_rejected_record_is_known_by_its_id_or_else_by_its_time_and_name(tmp_path):
    # Each case has a variation of its own, since the counts are by variation.
    play = Play(tmp_path, routes={name: {"modelRoute": name} for name in (f"v{n}" for n in range(len(COPIES)))})
    play.traffic(0, 2, 20)
    for number, (rejected, valid, _) in enumerate(COPIES.values()):
        name = f"v{number}"
        play.send("outcomes", unit=name, variation=name, **{"day": 1, "event": "done"} | valid)
        for _ in range(2):
            reject(play, 1, name, name, **rejected)
    counts = count_missing(play)
    found = {case: counts.get(f"v{number}", 0) for number, case in enumerate(COPIES)}
    assert found == {case: missing for case, (*_, missing) in COPIES.items()}


def test_a_record_without_a_flag_is_missing_only_if_a_metric_could_have_counted_it(tmp_path):
    metrics = {"solved": SOLVED, "paid": metric("amount", "mean", "sum", "increase", event="paid", unit="account")}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[], attributes=["account"])
    for variation in ("control", "candidate"):
        play.expose(1, variation, variation, attributes={"account": f"account of {variation}"})

    reject(play, 1, "candidate", None, 1 + 59 * MINUTE, **BAD_ID)
    reject(play, 1, "account of candidate", None, **UNDATED | {"event": "paid"})
    for day in (1 - MINUTE, 1 + 61 * MINUTE):
        reject(play, 1, "control", None, day, **BAD_ID)
    for unit, name in (("control", "unread"), ("control", "paid"), ("account of control", "done")):
        reject(play, 1, unit, None, **UNDATED | {"event": name})
    assert count_missing(play) == {"candidate": 2}


@pytest.mark.nightly
def test_an_undated_record_belongs_to_its_units_test_until_a_later_call_or_experiment(tmp_path):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 2)])
    for variation in ("control", "candidate"):
        play.call(1, variation, variation)
    play.call(2.5, "newcomer", "control")
    reject(play, 3, "candidate", **UNDATED)
    reject(play, 3, "candidate", event="done", timestamp="2062-06-08T12:00:00Z")
    reject(play, 3, "newcomer", "control", **UNDATED)
    play.call(3.2, "control", "control")
    reject(play, 3.3, "control", "control", **UNDATED)  # of that later call
    play.now = 4
    play.edit(key="second", states=[("ab", 4)])
    for variation in ("control", "candidate"):
        play.call(5, variation, variation)
    reject(play, 5, "control", "control", **UNDATED)

    assert count_missing(play, experiment="first") == {"candidate": 2}
    assert count_missing(play) == {"control": 1}


def test_a_retired_variation_is_no_misspelling(tmp_path):
    play = Play(tmp_path)
    play.call(0.1, "earlier", "third")
    play.edit(key="second", states=[("ab", 0.5)], routes={"third": None})
    for variation in ("control", "candidate"):
        play.call(1, variation, variation)
    reject(play, 1, "control", "third", event="done")
    reject(play, 1, "candidate", "thrid", event="done")
    reject(play, 1, "candidate", None, 1 + 2 * MINUTE, flagKey="route", event="done")
    assert count_missing(play) == {"candidate": 2, "third": 1}


@pytest.mark.nightly
def test_an_imported_event_is_cleared_by_its_id(tmp_path):
    user = User(tmp_path)
    user.imports("x.csv", *tickets(40), flag="x")
    first, second = tickets(2)
    event = {"event": "imported_outcome", "flagKey": "x", "variation": first["variation"], "unitId": first["ticket"]}
    bad = event | {"eventId": "a", "timestamp": "noon"}
    user.imports(
        "bad.jsonl", *map(json.dumps, [bad, bad, event | {"eventId": "b", "timestamp": second["time"]}]), flag="x"
    )
    assert "1 row was skipped" in str(user.readout("x").proofs)
    user.imports("fixed.jsonl", json.dumps(bad | {"timestamp": first["time"].replace(":00Z", ":30Z")}), flag="x")
    assert "no row that the test needs is missing" in str(user.readout("x").proofs)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fields", "next_step"),
    [
        ({"event": "exposed", "service": "chat", "assignmentUnit": "user", **ROUTE}, "pause"),
        ({"event": "review", "guardrail": "toxicity", "value": True, "severity": "severe"}, "pause"),
        ({"event": "plan_shown", **FAULTS["no zone"]}, "expand"),
    ],
    ids=["exposure", "guardrail", "unread outcome"],
)
@pytest.mark.parametrize("fault", [{}, FAULTS["no zone"]], ids=["", "no zone"])
def test_another_kind_of_event_in_the_outcomes_topic_is_missing_whatever_its_name(tmp_path, fields, fault, next_step):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if variation == "candidate":
            play.publish(day, unit, play.event(day, unit, variation, **fields | fault))
    assert play.read().next_step == next_step


@pytest.mark.parametrize(
    ("fields", "next_step"),
    [({"event": "exposed", "assignmentUnit": "user", **ROUTE}, "pause"), ({"variation": "Candidate"}, "expand")],
    ids=["exposure", "outcome"],
)
def test_an_exposure_in_the_outcomes_topic_could_have_been_the_entry(tmp_path, fields, next_step):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if day > 0.5 and variation == "candidate":
            play.publish(day - 0.3, unit, play.event(day - 0.3, unit, variation) | fields)
    assert play.read().next_step == next_step
