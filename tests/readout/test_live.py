"""A readout shows the present: provisional values, the last hour, rollbacks, and what is watched."""

import re
from datetime import timedelta

import msgspec
import numpy as np
import pytest

from contracts.metrics.intervals import ControlAndCandidate
from contracts.times import to_microseconds
from readout.decide.explain import explanation
from readout.live_result import RequestSummary
from readout.observe.live import last_hour
from readout.observe.live.activity import ActivityReader, read_activity
from readout.observe.live.protection import protection_of
from readout.observe.traffic.splits import period_rows_of_times
from readout.show import words
from readout.show.incidents import ongoing_incidents
from readout.show.live_words import describe_protection, source_hints
from readout.show.web.overview import FlagRow, by_urgency, summarize
from readout.show.web.page import page
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.responses import MAX_STRAY_REQUESTS, RollbackRecord
from signals.store import SignalStore
from sinks.committing.lineage import newest_manifests
from sinks.responder_presence import ResponderPresence
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, row, split, status
from tests.support.readout.slicing import PartitionedPlay
from tests.support.signals.example import SIGNAL
from unit_metrics.experiments.experiment import DeclaredSplit
from unit_metrics.kernel.spans import ALL_TIME

RULES = {"unanswered": {"failed": True, "above": 0.05, "window": "15m", "minimumUnits": 50}}


@pytest.mark.parametrize("state", [pytest.param("internal", marks=pytest.mark.slow), "ab"])
def test_provisional_values_are_shown_before_they_count_for_verdicts(tmp_path, state):
    play = Play(tmp_path, states=[(state, 0)])
    play.traffic(0, 10 * MINUTE, 400, base=0, gain=1)
    result = play.read()

    solved, _ = result.provisional
    assert {name: value.value for name, value in solved.variations.items()} == {"control": 0, "candidate": 1}
    assert (solved.counts_from, solved.sources[0].last_seen) == (at(60 * MINUTE), result.as_of)
    assert (row(result).value, result.next_step) == (None, "continue")
    assert "are provisional; the first metric windows end on 8 June 01:00 UTC" in explanation.summary(result)
    assert [sum(step.calls.values()) for step in result.timeline.days] == [40] * 10
    assert "curve c1 dashed" in page(result)


@pytest.mark.slow
def test_a_misspelt_event_or_field_is_shown_with_the_names_that_arrived(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"event": "don"}, "cost": COST | {"field": "price"}})
    play.traffic(0, MINUTE, 20)
    result = play.read()
    assert "No unit of candidate has a value for solved and cost" in explanation.summary(result)
    assert source_hints(result) == [
        "No event named 'don' has arrived. Events that did arrive: done.",
        "No 'done' event has the field 'price'. Its fields: cost and solved.",
    ]


def test_the_last_hour_counts_each_request_once_whether_its_window_is_open_or_closed(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": "1m"}}, guardrailMetrics=[])
    reader = ActivityReader(play.storage, play.contract())
    play.expose(0, "too old", "candidate")
    play.expose(30 * MINUTE, "retried", "candidate", failed=True, traceId="t")
    play.expose(30 * MINUTE, "duplicate", "candidate", cancelled=True)
    play.work(close=False)
    assert reader.read(to_microseconds(at(31 * MINUTE))).variations["candidate"] == RequestSummary(3, 2, 0, None, None)

    play.expose(30.5 * MINUTE, "retried", "candidate", fallbackUsed=True, traceId="t")
    play.expose(30 * MINUTE, "duplicate", "candidate", cancelled=True)
    play.call(69 * MINUTE, "measured", "control", latencyMs=800, estimatedCost=0.042)
    play.work()
    now = to_microseconds(at(70 * MINUTE))
    activity = reader.read(now)
    assert activity.variations == {
        "control": RequestSummary(1, 0, 0, 800, 0.042),
        "candidate": RequestSummary(2, 1, 1, None, None),
    }
    assert (activity.step, len(activity.steps)) == (60, 41)
    assert ActivityReader(play.storage, play.contract()).read(now) == activity


def test_the_last_hour_reads_its_bills_but_no_earlier_events_without_a_flag(tmp_path):
    play = Play(tmp_path)
    play.send("outcomes", 0.1, "visitor", None, event="page_view")
    play.date_last("outcomes", 0.1)
    play.work(close=False)
    [earlier_file] = newest_manifests(play.storage)[0].files

    play.expose(0.5, "user", "control", userRequestId="r")
    play.send("outcomes", 0.5, "user", None, event="ai_model_call", userRequestId="r", estimatedCost=0.042)
    play.date_last("outcomes", 0.5)
    play.work(close=False)
    (tmp_path / earlier_file.name).unlink()

    activity = read_activity(play.storage, play.contract(), to_microseconds(at(0.5 + MINUTE)))
    assert activity.variations["control"].cost == 0.042


def test_the_last_hour_is_the_same_if_a_growing_flag_is_read_in_parts(tmp_path, monkeypatch):
    play = PartitionedPlay(tmp_path, partitions=3, exclusions=["staff"])
    reader = ActivityReader(play.storage, play.contract())
    play.traffic(0, 10 * MINUTE, 60)
    play.work(close=False)
    reader.read(to_microseconds(at(11 * MINUTE)))

    for day, unit, variation in play.units(11 * MINUTE, 20 * MINUTE, 90):
        segments = ["staff"] if unit.endswith("0") else []
        play.expose(day, unit, variation, failed=True, traceId=unit, segments=segments)
        play.expose(day + MINUTE / 60, unit, variation, failed=variation == "candidate", traceId=unit)
    play.work(close=False)
    now = to_microseconds(at(21 * MINUTE))
    whole = read_activity(play.storage, play.contract(), now)
    assert [*whole.outages] == ["candidate"]

    monkeypatch.setattr(last_hour, "EVENTS_PER_PART", 200)
    assert last_hour.count_parts(newest_manifests(play.storage), "route", now) == 2
    assert read_activity(play.storage, play.contract(), now) == reader.read(now) == reader.read(now) == whole


@pytest.mark.slow
def test_an_outage_shows_one_failure_rate_and_its_rollback_is_the_headline_until_a_restart(tmp_path):
    play = Play(tmp_path, rollbackWhen=RULES)
    for day, unit, variation in play.units(0, 1.5 * MINUTE, 900):
        play.expose(day, unit, variation, failed=variation == "candidate" and day > MINUTE)
    play.traffic(1.5 * MINUTE, 3 * MINUTE, 900, {"control": 1})
    raised = {"time": to_microseconds(at(1.4 * MINUTE)), "rule": "unanswered", "summary": "100% failed, against 0%"}
    signal = SIGNAL.model_copy(update=raised)
    SignalStore(play.storage).add(signal)
    record = RollbackRecord(
        signal_id=signal.id,
        variation="candidate",
        changed_at=at(1.5 * MINUTE),
        status="rolled_back",
        status_at=at(2.5 * MINUTE),
        detail="Switched the flag to control.",
    )
    play.storage.create_once(record.file_name, msgspec.json.encode(record))

    result = play.read()
    assert (explanation.headline(result), words.how_to_stop(result)) == ("Rolled back at 00:01, verified", None)
    assert (result.proposal, status(result, "assignment")) == ("pause", "shown")
    assert "To restart" in page(result)
    incident = IncidentStatus(incidents_of([signal])[0], rollbacks={signal.id: record})
    rows = [summarize(result), FlagRow("unstopped", "ready", "Pause", proposal="pause")]
    rows = by_urgency(rows, [incident], to_microseconds(result.as_of))
    assert [ongoing.id for ongoing in ongoing_incidents(result)] == [SignalStore(play.storage).incidents()[0].id]
    assert [row.flag_key for row in rows] == ["unstopped", "route"]

    with_other_harm = msgspec.structs.replace(result, next_steps={"candidate": "pause", "third": "pause"})
    assert explanation.headline(with_other_harm) == "Pause the rollout of third"

    play.expose(4 * MINUTE, "a stray request", "candidate", failed=True)
    assert explanation.headline(play.read()) == "Rolled back at 00:01, verified"
    for number in range(MAX_STRAY_REQUESTS):
        play.expose(4 * MINUTE, f"after the restart {number}", "candidate", failed=True)
    assert explanation.headline(play.read()) == "The rollback at 00:01 has failed"
    assert re.findall(r"[\d.]+%", explanation.summary(play.read())) == ["100%", "0%"]

    store = SignalStore(play.storage)
    store.all()
    store.end(signal.model_copy(update={"ended": to_microseconds(at(3 * MINUTE))}))
    assert explanation.headline(play.read()) == "Pause the rollout of candidate"  # now it is a restart


@pytest.mark.parametrize(
    ("rules", "presences", "sentence"),
    [
        (RULES, [], "No responder has been seen:"),
        (RULES, [(1, "notifies"), (1, "rolls_back")], "If a rule fires, the responder rolls"),
        (RULES, [(1, "notifies"), (9, "rolls_back")], "only notifies"),
        (RULES, [(9, "rolls_back")], "No responder has been seen since 11:51"),
        (RULES, [(1, "rolls_back", {"route": False})], "cannot change this flag"),
        ({"quality": {"metric": "solved", "worseBy": "10%"}}, [], "No rule watches failed requests"),
        (None, [(1, "rolls_back")], "No rule watches this flag"),
    ],
)
def test_the_readout_describes_the_rollback_rules_and_the_responder(tmp_path, rules, presences, sentence):
    now = at(0.5)
    seen = [ResponderPresence(now - timedelta(minutes=minutes), *fields) for minutes, *fields in presences]
    assert sentence in describe_protection(protection_of(Play(tmp_path, rollbackWhen=rules).contract(), seen, now), now)


@pytest.mark.parametrize(
    ("state", "has_control", "rules"),
    [("internal", True, ["unanswered"]), ("canary", True, ["quality", "unanswered"]), ("ab", False, ["unanswered"])],
)
def test_only_rules_that_can_fire_are_listed(tmp_path, state, has_control, rules):
    quality = {"quality": {"metric": "solved", "worseBy": "10%"}}
    contract = Play(tmp_path, rollbackWhen=quality | RULES, states=[(state, 0)]).contract()
    protection = protection_of(contract, [], at(1), has_control=has_control)
    assert sorted(protection.rules) == rules
    assert ("quality cannot fire" in describe_protection(protection, at(1))) == ("quality" not in rules)


def test_the_page_names_the_models_and_the_split_and_draws_no_unfinished_minute(tmp_path):
    play = Play(tmp_path, allocation=split(0.25))
    for number in range(37):  # the tenth minute has one request of four
        play.expose(number * MINUTE / 4, f"u{number}", "control" if number % 4 else "candidate")
    html = page(play.read(close=False))
    assert re.search(
        r"candidate</b> gpt-4.1<small>27% of the last hour&#39;s 37 requests, as of \d\d:\d\d, 25% planned", html
    )
    chart = html[html.index("<figcaption>Requests") : html.index("<figcaption>Unanswered")]
    assert re.findall(r"00:0\d: (\d+)", chart) == ["6"] * 4 + ["2"] * 4


@pytest.mark.parametrize(("lost_seconds", "is_declared"), [(range(50, 75), True), (range(0, 120, 3), False)])
def test_a_brief_rollback_is_not_a_sample_ratio_mismatch_but_scattered_losses_are(lost_seconds, is_declared):
    control = np.arange(0, 120_000_000, 100_000)
    times = [control, control[~np.isin(control // 1_000_000, lost_seconds)]]
    names = ControlAndCandidate("control", "candidate")
    periods = period_rows_of_times(times, names, [DeclaredSplit(split(0.5), ALL_TIME)])
    assert {period.is_declared for period in periods} == {is_declared}


@pytest.mark.slow_variations
@pytest.mark.parametrize(("per_minute", "seconds"), [(2, {"candidate": 1_200}), (10, {})])
def test_the_page_of_a_thin_candidate_says_how_long_an_outage_could_go_unnoticed(tmp_path, per_minute, seconds):
    play = Play(tmp_path, rollbackWhen={"gross_harm": {"unusable": True}})
    for number in range(10 * per_minute):
        for variation in ("control", "candidate"):
            play.expose(number * MINUTE / per_minute, f"{variation}{number}", variation)
    protection = play.read(close=False).protection
    assert protection.unnoticed_seconds == seconds
    assert ("could go unnoticed for about 20 minutes" in describe_protection(protection, at(1))) == bool(seconds)


@pytest.mark.slow_variations
@pytest.mark.parametrize(("minutes_apart", "is_thin"), [(60, True), (0.05, False)])
def test_a_candidate_without_a_request_in_the_last_hour_is_judged_by_earlier_ones(tmp_path, minutes_apart, is_thin):
    play = Play(tmp_path, rollbackWhen={"gross_harm": {"unusable": True}})
    for number in range(45):
        play.expose(number * minutes_apart * MINUTE, f"u{number}", "candidate")
    play.expose(2, "ada", "control")
    seconds = play.read(close=False).protection.unnoticed_seconds
    assert seconds == ({"candidate": pytest.approx(39 * 3_600, rel=0.03)} if is_thin else {})


def test_a_guard_without_latency_or_cost_says_so(tmp_path):
    play = Play(tmp_path, rollbackWhen={"gross_harm": {"unusable": True}})
    for variation, values in (("control", {"estimatedCost": 0.01}), ("candidate", {})):
        play.expose(1, variation, variation)
        play.send("outcomes", 1, variation, variation, event="ai_model_call", latencyMs=900, **values)
    protection = play.read(close=False).protection
    assert protection.unmeasured == {"estimatedCost": ["candidate"]}
    assert "No request of candidate has estimatedCost, so expensive" in describe_protection(protection, at(1))


def test_a_share_stays_a_percentage_when_no_user_has_only_successes(tmp_path):
    means = {field: metric(field, "mean", "mean", "increase") for field in ("solved", "score", "edits")}
    metrics = means | {"first_score": means["score"] | {"window": "1m"}}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[])
    for day, unit, variation in play.units(0, MINUTE, 10):
        play.expose(day, unit, variation)
        for task, edits in enumerate([0, 0, 1, 2]):
            fields = {"solved": task == 0, "score": 1 - task / 4, "edits": edits}
            play.send("outcomes", day + (2 * task + 0.5) * MINUTE, unit, variation, event="done", **fields)
    assert {row.name for row in play.read().provisional if row.is_share} == {"solved", "score", "first_score"}
