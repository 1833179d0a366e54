"""A correction with a version counts. Without a version, no good verdict depends on which copy counts."""

import pytest

from contracts.wire.markers import MOVED_MARKER, VERSION_MARKER
from operations.live_facts import connect
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import SCHEMA_VERSION
from tests.support.lake.auditing import audited, busy_lab, newest, replace_manifest, rewrite, wrong
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure, outcome
from tests.support.readout.releases import MINUTE, SOLVED, Play, metric, row, said

pytestmark = pytest.mark.slow

FIELDS = {"metrics": {"solved": metric("solved", "mean", "mean", "increase")}, "guardrailMetrics": []}


class JudgedPlay(Play):
    """Control solves 60% of its tasks."""

    def __init__(self, root, *, has_flag=True):
        super().__init__(root, **FIELDS)
        self.has_flag = has_flag
        self.tasks = [*self.units(0, 2, 1_200)]
        for task in self.tasks:
            self.expose(*task)

    def score(self, candidate, *, count=None, delay=MINUTE, version=None, event_id="score"):
        for number, (day, unit, variation) in enumerate(self.tasks[:count]):
            solved = number % 20 < 20 * (candidate if variation == "candidate" else 0.6)
            fields = {"event": "done", "eventId": event_id, "solved": solved, VERSION_MARKER: version}
            self.send("outcomes", day + delay, unit, variation if self.has_flag else None, **fields)


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
def test_corrections_hold_a_false_win_until_they_have_a_version(tmp_path, has_flag):
    play = JudgedPlay(tmp_path, has_flag=has_flag)
    play.score(1)
    play.work()
    play.score(0.55)
    play.score(1)  # a retry of the first copies
    result = play.read()
    assert row(result).value > 0.7
    assert (result.next_step != "expand", row(result).cause) == (True, "doubted_ids")
    assert "a higher evidence.version" in said(result)

    final = "SELECT sum(metrics['solved']), (SELECT count(*) FROM unjoined WHERE is_dead_letter) FROM facts"
    before = play.ask(final)
    play.score(0.55, version=1)
    result = play.read()
    assert row(result).value == pytest.approx(0.55, abs=0.03)
    assert "eventId" not in str(result.proofs)
    assert play.ask(final) == before


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("first", "last", "version", "delay"),
    [(0.55, 1, None, MINUTE), (1, 0.55, 0, MINUTE), (1, 0.55, None, 30 * MINUTE)],
    ids=["the last copy wins", "equal versions", "a later timestamp"],
)
def test_a_win_must_hold_with_either_copy(tmp_path, first, last, version, delay):
    play = JudgedPlay(tmp_path)
    play.score(first, version=version)
    play.score(last, version=version, delay=delay)
    result = play.read(close=False)
    assert (result.next_step != "expand", row(result).cause) == (True, "doubted_ids")


def test_a_late_correction_is_no_dead_letter_and_the_audit_accepts_that():
    lab = busy_lab()
    letters = len(lab.sent)
    lab.publish("outcomes", outcome("u1", 2, eventId="score", **{VERSION_MARKER: 1}))
    lab.checkpoint(lab.reader(), close=True)
    assert [row["reason"] for row in lab.rows("unjoined") if row["event_id"] == "score"] == ["late"]
    assert not [letter for letter in lab.sent[letters:] if b"score" in letter.value]
    assert wrong(audited(lab)) == {}


@pytest.mark.parametrize("order", [1, -1], ids=["in order", "the correction first"])
def test_an_open_fact_has_its_correction(tmp_path, order):
    play = Play(tmp_path, metrics={"solved": metric("cost", "mean", "sum", "decrease")}, guardrailMetrics=[])
    for unit, identity in {"text": {"eventId": "a"}, "number": {"event_id": 17}, "none": {}}.items():
        play.expose(0, unit, "control")
        for fields in [{"cost": 10}, {"cost": 80, VERSION_MARKER: 1}][::order]:
            play.send("outcomes", MINUTE, unit, "control", event="done", **identity, **fields)
            play.work(close=False)
    with connect(tmp_path) as connection:
        assert connection.sql("SELECT metrics['solved'], is_final FROM live_facts").fetchall() == [(80, False)] * 3


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("lake_format", "cost", "is_right"),
    [(SCHEMA_VERSION, 80, True), (SCHEMA_VERSION, 90, False), (SCHEMA_VERSION, 10, False), (8, 90, True)],
)
def test_the_audit_checks_a_corrected_fact(lake_format, cost, is_right):
    summed = "    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 24h, goal: decrease}"
    lab = Lab(contracts=(contract(FLAG + summed),))
    open_lake(lab.storage, lambda: "lake")
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 70))
    lab.publish("outcomes", outcome("u1", 2, event_id=17, cost=10))
    lab.publish("outcomes", outcome("u1", 2, event_id=17, cost=80, **{VERSION_MARKER: 1}))
    lab.checkpoint(lab.reader(), close=True)
    assert [dict(fact["metrics"])["cost"] for fact in lab.rows("facts")] == [80]

    replace_manifest(lab.storage, newest(lab.storage).model_copy(update={"schema_version": lake_format}))
    rewrite(lab, "facts", lambda facts: [fact | {"metrics": dict(fact["metrics"]) | {"cost": cost}} for fact in facts])
    assert wrong(audited(lab)) == ({} if is_right else {"facts": {"different": 1}})


def test_retries_and_a_few_differing_copies_hold_nothing_back(tmp_path):
    play = JudgedPlay(tmp_path)
    play.score(0.8)
    play.score(0.8)
    play.score(0, count=30)
    assert play.read().next_step == "expand"


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
def test_a_correction_of_an_uncertain_original_is_left_out_and_holds_a_win(tmp_path, has_flag):
    play = JudgedPlay(tmp_path, has_flag=has_flag)
    play.score(0.9, event_id=None)
    play.score(0.55, event_id=None, version=1, delay=2)
    result = play.read()
    assert row(result).value == pytest.approx(0.9, abs=0.03)
    assert (result.next_step != "expand", row(result).cause) == (True, "doubted_ids")
    assert "Corrections without a unique eventId are left out" in said(result)
    assert "no record is missing" not in str(result.proofs)


def test_a_follow_up_without_the_field_contradicts_nothing(tmp_path):
    play = JudgedPlay(tmp_path)
    play.score(0.8)
    for day, unit, variation in play.tasks:
        play.send("outcomes", day + 5 * MINUTE, unit, variation, event="done", eventId="score", archived=True)
    assert play.read().next_step == "expand"


class HelpdeskPlay(Play):
    """A better candidate. Every second user has opened a ticket before the exposure, and the others after it."""

    def __init__(self, root, *, has_flag=True, **options):
        escalated = metric("escalated", "proportion", "last", "decrease", event="ticket", missing=0, margin=0.15)
        super().__init__(
            root, metrics={"solved": SOLVED, "escalated": escalated | options}, guardrailMetrics=["escalated"]
        )
        self.has_flag = has_flag
        self.users = [*self.units(0, 2, 1_200)]
        for day, unit, variation in self.users:
            self.call(day, unit, variation, 0.8 if variation == "candidate" else 0.6)
        self.change(0, candidate=0, control=0, minutes=None)

    def change(self, version, candidate, *, control=0.3, minutes=10, **more):
        """Publish each ticket, `minutes` after its exposure or with the time of its opening."""
        for number, (day, unit, variation) in enumerate(self.users):
            is_earlier = number % 2
            share = candidate if is_earlier and variation == "candidate" else control
            time = day + MINUTE * (minutes or (-2 if is_earlier else 2))
            fields = {"eventId": "t", "escalated": number // 2 % 10 < 10 * share, VERSION_MARKER: version, **more}
            self.send("outcomes", time, unit, variation if self.has_flag else None, event="ticket", **fields)


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
def test_updates_of_earlier_tickets_hold_a_win_until_they_are_marked(tmp_path, has_flag):
    play = HelpdeskPlay(tmp_path, has_flag=has_flag)
    play.change(1, 1)
    play.change(2, 1, minutes=90)  # closed after the window
    result = play.read()
    escalated = row(result, "escalated")
    assert escalated.value == pytest.approx(0.15, abs=0.04)
    assert (result.next_step, escalated.cause) == ("pause", "doubted_ids")
    assert MOVED_MARKER in said(result)

    play.change(3, 1, **{MOVED_MARKER: True})
    result = play.read()
    assert (row(result, "escalated").verdict, row(result, "escalated").cause) == ("worse", "interval")
    assert "original's time" not in str(result.proofs)


def test_an_update_is_recounted_in_the_window_of_each_metric(tmp_path):
    play = HelpdeskPlay(tmp_path, after="5m")
    play.change(1, 0, control=0)
    for day, unit, variation in play.users[::2]:  # opened after the exposure, but before the window
        fields = {"eventId": "t", "escalated": variation == "candidate", VERSION_MARKER: 2}
        play.send("outcomes", day + 10 * MINUTE, unit, variation, event="ticket", **fields)
    for day, unit, variation in play.users[::10]:
        play.send("outcomes", day + 20 * MINUTE, unit, variation, event="ticket", escalated=False)
    assert row(play.read(), "escalated").cause == "doubted_ids"


def test_corrections_of_earlier_outcomes_hold_nothing_once_they_have_their_time(tmp_path):
    play = HelpdeskPlay(tmp_path)
    play.change(1, 1)
    play.change(2, 1, minutes=None)
    assert play.read().next_step == "expand"


@pytest.mark.nightly
@pytest.mark.parametrize(("candidate", "minutes"), [(0.3, 10), (1, 90)], ids=["no harm", "after the window"])
def test_versions_that_change_no_verdict_hold_nothing(tmp_path, candidate, minutes):
    play = HelpdeskPlay(tmp_path)
    play.change(1, candidate, minutes=minutes)
    result = play.read()
    assert (result.next_step, row(result, "escalated").verdict) == ("expand", "as_good")
