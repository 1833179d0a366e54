"""A rejected record is missing until something shows that it has arrived."""

import pytest

from contracts.wire.positions import PositionSet
from readout.decide.readout import readout
from readout.observe.lake import observe
from sinks.replay_ledger import ReplayLedger
from tests.support.importing_user import User, tickets
from tests.support.readout.releases import MINUTE, Play, at, metric, row, said

pytestmark = pytest.mark.slow

FAULTS = {"no zone": {"timestamp": "2026-06-07T12:00:00"}, "no event": {"event": None}}


class TaskPlay(Play):
    """Each user solves two of four tasks at the same time. The candidate's unsolved tasks are rejected."""

    def __init__(self, root, fault, *, solved=(False, True, False, True)):
        super().__init__(root, metrics={"solved": metric("solved", "mean", "mean", "increase")}, guardrailMetrics=[])
        self.unsolved = []
        self.letters = PositionSet()
        for day, unit, variation in self.units(0, 2, 400):
            self.expose(day, unit, variation)
            for task, is_solved in enumerate(solved):
                fields = {"event": "done", "eventId": str(task), "solved": is_solved}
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


def test_another_event_of_the_same_moment_replaces_no_rejected_record(tmp_path):
    play = TaskPlay(tmp_path, FAULTS["no event"])
    assert play.read().next_step == "pause"

    play.publish_again()
    assert "no record is missing" in str(play.read().proofs)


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


def test_a_team_that_publishes_undated_records_again_is_told_how_to_go_on(tmp_path):
    play = TaskPlay(tmp_path, FAULTS["no zone"])
    play.publish_again()
    result = play.read()
    assert result.next_step == "pause"
    assert "replay them only if both copies have the same eventId; otherwise add the state offline" in said(result)

    play.replay()
    result = play.read()
    assert (result.next_step, row(result).value) == ("continue", 0.5)


def test_a_few_rejected_records_hold_no_healthy_test(tmp_path):
    play = Play(tmp_path)
    play.traffic(0, 4, 1_200, gain=0.2)
    for unit in range(3):
        play.lab.record_times["outcomes", len(play.lab.logs["outcomes"])] = int(at(1).timestamp() * 1e6)
        play.send("outcomes", 1, f"u{unit}", "candidate", event="done", **FAULTS["no zone"])
    result = play.read()
    assert result.next_step == "expand"
    assert "3 records were rejected or lost" in str(result.proofs)


def test_a_later_file_replaces_the_rows_that_an_import_has_skipped(tmp_path):
    user = User(tmp_path)
    rows = tickets(40)
    for name in ("x.csv", "again.csv"):
        user.imports(name, *rows[:-3], *(row | {"time": "timeout"} for row in rows[-3:]), flag="x")
        assert "3 rows were skipped" in str(user.readout("x").proofs)
    user.imports("corrected.csv", *rows, flag="x")
    assert "no row was skipped" in str(user.readout("x").proofs)


@pytest.mark.parametrize(
    ("named", "rejected_unit", "next_step"),
    [(False, "{}", "pause"), (False, "stranger of {}", "continue"), (True, "{}", "continue")],
    ids=["of the test's units", "of other units", "while no metric reads such events"],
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
    assert "no record is missing" in str(play.read().proofs)
