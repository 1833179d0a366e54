"""What lists, pages, commands and notifications say about an incident whose rollback was undone, or never made."""

import json
from dataclasses import replace

import msgspec
import pytest

from cli.signals.cli import signals
from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.releases.steps import Split, Step
from contracts.times import to_datetime
from readout.show import incident_words, story_words
from readout.show.web.signals import incident_page, incidents_page
from responder.flag_services.flagd import FlagdFile
from responder.flag_services.rollback import ChangeUnconfirmed
from runtime.clock import Clock
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.responses import RollbackEvent, RollbackReader, RollbackRecord
from signals.signal import UNREADABLE
from signals.store import Acknowledgement, IssueReview
from signals.stories import traffic as traffic_module
from signals.stories.traffic import TrafficReader, story_times
from sinks.committing.lineage import newest_manifests
from tests.support.http_requests import get
from tests.support.incident_deployment import IncidentDeployment
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.signals.example import SIGNAL
from tests.support.signals.stories import traffic_of
from tests.support.waiting import until
from tests.support.web_server import served

NOW = 600 * SECOND


def status_of(seconds, *records, steps=(), failed=True, **fields):
    """Return an incident that began at second 50, whose variation had requests at these seconds."""
    signal = SIGNAL.model_copy(update={"time": 50 * SECOND, **fields})
    traffic = traffic_of(seconds, 600)
    traffic = replace(traffic, failed=traffic.failed & failed)
    rollbacks = {record.signal_id: record for record in records}
    return IncidentStatus(incidents_of([signal])[0], {}, rollbacks, steps, traffic)


def rollback_at(second, status="rolled_back", **fields):
    at = to_datetime(second * SECOND)
    known = {"signal_id": SIGNAL.id, "variation": "candidate", "changed_at": at, "detail": "", "by": "the responder"}
    known["history"] = (RollbackEvent(at, "stop", "the responder"),)
    return RollbackRecord(status=status, status_at=to_datetime((second + 60) * SECOND), **known | fields)


def texts(status):
    return [event.text for event in story_words.list_events(status)][1:]


@pytest.mark.parametrize(
    ("failed", "listed", "needs_attention"),
    [(True, "continues, the rollback has failed", True), (False, "has requests again", False)],
)
def test_after_the_signals_end_failing_requests_are_a_relapse_and_others_a_restart(failed, listed, needs_attention):
    status = status_of([*range(100), *range(580, 600)], rollback_at(100), failed=failed, ended=200 * SECOND)
    assert (incident_words.describe_status(status, NOW), status.needs_attention(NOW)) == (listed, needs_attention)


def test_a_healthy_restart_is_no_failure_when_the_whole_flag_falls_silent():
    status = status_of([*range(100), *range(300, 400)], rollback_at(100), failed=False, ended=200 * SECOND)
    status = replace(status, traffic=replace(status.traffic, other_answers=status.traffic.other_answers[:400]))
    assert (status.story.state, status.needs_attention(NOW)) == ("silent", False)


def test_a_relapse_is_not_quiet_even_without_a_responder():
    status = status_of([*range(100), *range(580, 600)], ended=200 * SECOND)
    assert incident_words.describe_status(status, NOW) == "continues"
    assert story_words.headline(status, NOW) == "Requests of candidate came back at 00:09"


@pytest.mark.parametrize(("seconds", "expected"), [(range(300, 600), "still_exposed"), ([300, 400], "rolled_back")])
def test_a_verified_stop_by_hand_is_undone_even_if_the_sample_has_only_the_relapse(seconds, expected):
    status = status_of(seconds, rollback_at(100, by="unknown", history=()))
    assert (status.rollback.status, status.needs_attention(NOW)) == (expected, expected == "still_exposed")


def test_a_stop_that_only_the_traffic_shows_does_not_end_the_need_for_attention():
    status = status_of(range(100))
    assert status.needs_attention(NOW)
    assert [*incident_words.next_actions(SIGNAL, status, None)] == ["If it is still served", "To restart"]


def test_the_traffic_does_not_verify_a_rollback_that_heartbeats_contradict():
    assert status_of(range(100), rollback_at(100, "still_exposed")).rollback.status == "still_exposed"
    assert status_of(range(300), rollback_at(100, "still_exposed")).rollback.status == "rolled_back"


def test_a_stop_is_not_denied_if_the_flag_was_changed_for_another_candidate_or_a_stage():
    other = rollback_at(100, signal_id="other", variation="third")
    assert texts(status_of(range(100), other))[0].endswith("The flag was changed then, to roll back third.")

    at = to_datetime(100 * SECOND)
    fields = {"flag_key": "route", "experiment_key": None, "number": 1, "version": "", "approved_at": at}
    step = Step(kind="expand", split=Split(1), by="ada", **fields).settled("applied", at, "")
    [text] = texts(status_of(range(100), steps=[step], variation="control"))
    assert text == "Requests of control stopped at 00:01. The release step expand, by ada, was taken then."


LOST_FIELD = {"rule": "field:solved", "evidence": SIGNAL.with_evidence(numbers={UNREADABLE: 9}).evidence}


@pytest.mark.parametrize("fields", [LOST_FIELD, {"kind": "telemetry_missing"}])
def test_a_signal_about_data_has_no_story_of_traffic(fields):
    assert not status_of([], **fields).story.is_about_traffic
    assert status_of([]).story.is_about_traffic


def test_an_acknowledgement_is_part_of_the_story_and_its_absence_keeps_the_incident_on_top():
    status = status_of(range(100), rollback_at(100), kind="severe_issue", ended=200 * SECOND)
    [signal] = status.incident.signals
    waiting = replace(status, reviews={signal.id: IssueReview(signal, None)})
    assert "Earlier incidents" not in incidents_page([waiting], NOW + DAY)

    review = IssueReview(signal, Acknowledgement(time=NOW, why="a drill", by="<kim>"))
    acknowledged = replace(status, reviews={signal.id: review})
    assert "Earlier incidents" in incidents_page([acknowledged], NOW + DAY)
    assert "&lt;kim&gt; acknowledged the incident." in incident_page(acknowledged, signal, NOW, "No chart.")


def test_the_files_of_version_0_17_give_its_writes_but_not_its_guesses():
    storage = MemoryStorage()
    files = [(100, "changed", None), (101, "rolled_back", None), (200, "still_exposed", None)]
    files += [(300, "rolled_back", "hand"), (400, "changed", "ada"), (500, "changed", None)]
    for second, status, by in files:
        record = rollback_at(second, status, by=by, history=())
        storage.create_once(record.file_name, msgspec.json.encode(record))
    history = RollbackReader(storage).read()[SIGNAL.id].history
    assert [(write.at.timestamp(), write.by) for write in history] == [(100, "the responder"), (400, "ada")]


@pytest.fixture
def world(tmp_path, monkeypatch, request):
    """Give a deployment whose candidate the responder has just rolled back."""
    world = IncidentDeployment(tmp_path, monkeypatch, **getattr(request, "param", {}))
    world.begin_harm()
    assert world.run(MINUTE, until=world.is_rolled_back)
    return world


@pytest.mark.slow
@pytest.mark.nightly
def test_the_page_the_command_and_the_closing_notifications_tell_one_story(world, monkeypatch, capsys):
    world.run(25 * SECOND)
    world.undo()
    world.run(4 * MINUTE)
    world.stop_by_hand()
    world.run(3 * MINUTE)
    end = f"Requests of candidate stopped at {to_datetime(world.requests[-1]):%H:%M}"
    failed = sum(time > world.changes[2].at for time in world.requests)
    story = ["The responder rolled candidate back.", f"It had {failed} requests in 4 minutes, and all failed.", end]

    monkeypatch.setattr(Clock, "now", lambda _: world.time)
    monkeypatch.setenv("EVIDENCE_LAKE", world.settings.lake)
    incident_id = world.listed().incident.id
    signals(incident_id)
    printed = capsys.readouterr().out
    signals(incident_id, as_json=True)
    as_json = json.loads(capsys.readouterr().out)
    with served(world.settings.lake) as address:
        until(lambda: 'class="served"' in get(f"{address}signals/{incident_id}").text, 60, "the chart")
        page = get(f"{address}signals/{incident_id}").text
    assert world.run(2 * HOUR, until=lambda: "Incident over" in world.inbox.titles, step=2 * MINUTE)

    closing = [" ".join(sent.lines) for sent in world.inbox if sent.title.startswith(("Rolled back", "Incident over"))]
    assert len(closing) == 2
    for text in (page, " ".join(printed.split()), json.dumps(as_json["story"]), *closing):
        assert [part for part in story if part not in text] == []
    assert (as_json["rollback"]["by"], end in page.partition("<h1")[2].partition("</h1>")[0]) == ("unknown", True)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_stop_by_hand_just_after_a_new_signal_pages_nobody(world):
    assert world.run(10 * MINUTE, until=world.have_signals_ended)
    world.undo()
    world.faults["responder"] = "hung"
    assert world.run(5 * MINUTE, until=lambda: not world.have_signals_ended())
    world.stop_by_hand()
    world.repair()
    world.run(3 * MINUTE)
    assert (world.inbox.alarms, world.listed().needs_attention(world.time)) == ([], False)
    assert texts(world.incident())[-1].endswith("The responder did not change the flag then.")


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("has_plan", [False, True])
def test_a_write_without_an_answer_gets_no_credit_for_a_stop_by_hand(tmp_path, monkeypatch, has_plan):
    def time_out(*_):
        raise ChangeUnconfirmed("the flag service answered HTTP 503")

    monkeypatch.setattr(FlagdFile, "_write", time_out)
    world = IncidentDeployment(tmp_path, monkeypatch, has_plan=has_plan)
    world.begin_harm()
    world.run(MINUTE)
    world.stop_by_hand()
    world.run(2 * MINUTE)
    status = world.incident()
    [text] = texts(status)
    assert text.endswith("The responder tried to change the flag then, and got no clear answer.")
    assert (status.rollback.status, status.rollback.by) == ("rolled_back", "unknown")


def test_an_old_write_without_an_answer_is_not_named():
    unanswered = (RollbackEvent(to_datetime(60 * SECOND), "stop", "unknown"),)
    [text] = texts(status_of(range(300), rollback_at(300, by="unknown", history=unanswered)))
    assert text.endswith("The responder did not change the flag then.")


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("world", [{"has_plan": True}], indirect=True)
def test_a_restart_without_apply_repeats_no_notification_and_changes_no_story(world):
    world.run(2 * MINUTE)
    world.undo()
    world.run(15 * SECOND)
    world.desk.stop(to_datetime(world.time), "kim", None)
    assert world.run(10 * MINUTE, until=world.have_signals_ended)
    world.run(3 * MINUTE)
    before = world.incident()
    world.inbox.clear()
    world.restart_responder(apply=False)
    world.run(2 * MINUTE)
    assert world.inbox == []
    assert (texts(world.incident()), world.incident().rollback) == (texts(before), before.rollback)


@pytest.mark.slow
@pytest.mark.nightly
def test_a_story_is_the_same_when_it_is_read_in_parts_or_from_closed_windows_until_retention_deletes_it(world):
    incident = world.listed().incident
    reader = TrafficReader(world.storage, incident, story_times(incident, (), world.time))
    for change in (world.undo, world.stop_by_hand, world.stop_by_hand):
        world.run(70 * SECOND)
        in_parts = reader.read(newest_manifests(world.storage), world.time)
        change()
    status = world.incident()
    assert (in_parts.start.tolist(), in_parts.other_answers.tolist()) == (
        status.traffic.start.tolist(),
        status.traffic.other_answers.tolist(),
    )

    world.worker.close_all_windows()
    [manifest] = newest_manifests(world.storage)
    assert not manifest.segments
    assert world.incident().story.spans == status.story.spans

    horizon = manifest.horizons[world.flag.key].model_copy(update={"events_since": world.time})
    expired = manifest.model_copy(update={"horizons": {world.flag.key: horizon}})
    gone = replace(status, traffic=reader.read([expired], world.time))
    assert "Retention has deleted the requests" in incident_page(gone, incident.main_signal, world.time, "No chart.")
    assert (story_words.headline(gone, world.time), texts(gone)[0]) == (None, "The responder rolled candidate back.")


@pytest.mark.slow
@pytest.mark.nightly
def test_a_large_flag_is_estimated_from_some_partitions(world, monkeypatch):
    monkeypatch.setattr(traffic_module, "MAX_ROWS", 500)
    status = world.incident()
    [manifest] = newest_manifests(world.storage)
    manifests = [manifest.model_copy(update={"partition": number}) for number in range(4)]
    reader = TrafficReader(world.storage, status.incident, story_times(status.incident, manifests, world.time))
    sampled = replace(status, traffic=reader.read(manifests, world.time))
    assert sampled.story.spans[0].requests == 4 * status.story.spans[0].requests
    assert story_words.describe_gap(sampled) == "The requests are estimated from 25% of the units."

    monkeypatch.setattr(traffic_module, "MAX_ROWS", 10)
    world.run(MINUTE)
    newest = world.incident()
    assert (len(newest.traffic.start) <= 20, newest.traffic.start[-1]) == (True, world.requests[-1])
    assert story_words.describe_gap(newest).startswith("Requests before ")
