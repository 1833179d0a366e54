"""After a rollback, the pages, the responder and `evidence status` tell the same story."""

import json
import re
from html import unescape

import msgspec
import pytest

from contracts.durations import MINUTE, SECOND
from contracts.times import to_datetime, to_microseconds
from operations.incidents import IncidentReader, with_whole_story
from readout.show import incident_words, story_words
from readout.show.headline import headline
from readout.show.web.signals import incident_page
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.responses import MAX_STRAY_REQUESTS, RollbackRecord
from signals.store import SignalStore
from tests.support.flag_services.splits import FLAGS
from tests.support.guarded_deployment import GuardedDeployment
from tests.support.readout.releases import Play, at
from tests.support.rehearsal import Rehearsal
from tests.support.signals.example import SIGNAL

pytestmark = pytest.mark.slow


def text_of(html):
    return " ".join(unescape(re.sub(r"<style.*?</style>|<[^>]+>", " ", html, flags=re.DOTALL)).split())


def incident_of(storage, now):
    [status] = IncidentReader(storage).read(now)
    return with_whole_story(storage, status, now)


def course(status):
    return [(event.kind, event.by) for event in status.rollback.history]


class HarmfulDeployment(GuardedDeployment):
    """A deployment whose candidate is rolled back."""

    def send_late_request(self):
        self._source += self._events("candidate", self.time + SECOND)

    def await_rollback(self, number=1):
        assert self.run(8 * MINUTE, until=lambda: self.inbox.titles.count("Rolled back") == number)


@pytest.fixture
def world(tmp_path, monkeypatch):
    """Give a flag without a plan whose candidate is rolled back, and whose signal is open."""
    world = HarmfulDeployment(tmp_path, monkeypatch)
    world.run(2 * MINUTE)
    monkeypatch.setattr(SignalStore, "end", lambda *_: False)  # as with a rule that has a long window
    world.candidate_fails = True
    world.await_rollback()
    return world


def stop_by_hand(world):
    world.flag.set_by_hand(0)
    world.share = 0


@pytest.mark.nightly(except_for=["5"])
@pytest.mark.parametrize("minutes", [1, 5])
def test_a_relapse_is_shown_at_once_and_its_stop_is_credited_to_nobody(world, minutes):
    returned_at = world.time
    world.set_share(0.5)
    world.run(MINUTE)  # one checkpoint, and half of the grace period
    assert re.fullmatch(r"The rollback at \S+ has failed", headline(world.readout()))
    assert incident_of(world.storage, world.time).rollback.status == "still_exposed"
    assert not world.status().fine

    world.run((minutes - 1) * MINUTE)
    stop_by_hand(world)
    stopped_at = to_datetime(world.time)
    world.run(3 * MINUTE)

    status = incident_of(world.storage, world.time)
    assert course(status) == [("stop", "the responder"), ("relapse", None), ("stop", "unknown")]
    assert abs(to_microseconds(status.rollback.history[1].at) - returned_at) <= 15 * SECOND
    assert abs(to_microseconds(status.rollback.last_request) - to_microseconds(stopped_at)) <= 5 * SECOND
    title = f"Requests of candidate stopped at {stopped_at:%H:%M}"
    page = text_of(incident_page(status, status.incident.main_signal, world.time, "No chart."))
    assert (title in page, headline(world.readout()), world.status().harm) == (True, title, [])
    assert "The responder rolled candidate back." in page
    end = f"{title}. The responder did not change the flag then."
    assert end in page

    has_end = [end in " ".join(notice.lines) for notice in world.inbox if notice.title.startswith("Rolled back")]
    assert has_end == [False, True][: 1 + (minutes > 1)]  # nobody was told of the short relapse


@pytest.mark.nightly
def test_one_late_request_is_no_failure_anywhere(world):
    title = headline(world.readout())
    began_at = to_datetime(world.time + SECOND)
    world.send_late_request()
    for _ in range(8):
        world.run(20 * SECOND)
        status = incident_of(world.storage, world.time)
        assert (status.rollback.status, course(status)) == ("rolled_back", [("stop", "the responder")])
    assert (headline(world.readout()), world.status().harm, world.inbox.titles) == (title, [], ["Rolled back"])
    assert abs((status.rollback.last_request - began_at).total_seconds()) <= 5


@pytest.mark.nightly
def test_a_relapse_that_the_responder_ends_is_credited_to_it(tmp_path, monkeypatch):
    world = HarmfulDeployment(tmp_path, monkeypatch)
    world.run(2 * MINUTE)
    world.candidate_fails = True
    world.await_rollback()
    world.run(MINUTE)
    world.set_share(0.5)
    world.await_rollback(2)

    status = incident_of(world.storage, world.time)
    kinds = [event.kind for event in story_words.list_events(status)]
    assert kinds == ["signal", "stop", "relapse", "signal", "stop"]
    assert {by for kind, by in course(status) if kind == "stop"} == {"the responder"}
    assert not any("did not change" in line for notice in world.inbox for line in notice.lines)


@pytest.fixture
def release(tmp_path):
    """Give a release plan whose canary a rule has rolled back."""
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 50%, test: 14d")
        release.serve(0.01, 5)
        release.advance()
        release.respond(1)
        release.serve(0.1, 60)
        release.raise_signal()
        go_on(release, 3)
        assert release.steps[-1] == ("stop", "verified")
        yield release


def go_on(release, minutes):
    for _ in range(minutes):
        release.serve(1 / 120, 30)
        release.respond(1)


def test_under_a_plan_only_a_segment_is_to_be_excluded_and_not_a_doubted_check(release):
    plan = release.desk.read()
    of_users = release.raise_signal(id="a", segment="plan=pro")
    of_check = release.raise_signal(id="b", kind="severe_issue", severity="warning", segment="guardrail=tone")
    assert incident_words.action_for_segment(of_users, plan) == f"evidence release exclude {release.flag.key}"
    assert incident_words.action_for_segment(of_check, plan) is None
    assert [*incident_words.next_actions(of_check, IncidentStatus(incidents_of([of_check])[0]), plan)] == ["What to do"]


@pytest.mark.nightly(except_for=["ada"])
@pytest.mark.parametrize("by", ["ada", "unknown"])
def test_under_a_plan_a_second_stop_ends_the_failure(release, by):
    release.flag.set_by_hand(0.5)
    go_on(release, 1)
    status = incident_of(release.storage, release.now)
    assert incident_words.describe_status(status, release.now) == "continues, the rollback has failed"
    actions = incident_words.next_actions(status.incident.main_signal, status, release.desk.read())
    assert actions == {"To stop at once": f"evidence release stop {release.flag.key}"}

    if by == "ada":
        release.stop()
    else:
        release.flag.set_by_hand(0)
    release.respond(1)
    go_on(release, 3)

    status = incident_of(release.storage, release.now)
    assert course(status) == [("stop", "the responder"), ("relapse", None), ("stop", by)]
    assert not status.needs_attention(release.now)
    title = r"Stopped by ada at \S+, verified" if by == "ada" else r"Requests of candidate stopped at \S+"
    assert re.fullmatch(title, headline(release.readout()))
    [restart] = incident_words.next_actions(status.incident.main_signal, status, release.desk.read()).values()
    assert restart.endswith(f"run evidence release advance {release.flag.key}.")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("requests", "status"), [(MAX_STRAY_REQUESTS, "rolled_back"), (MAX_STRAY_REQUESTS + 1, "still_exposed")]
)
def test_under_a_plan_stray_requests_leave_the_rollback_verified(release, requests, status):
    release.expose(range(requests), "candidate")
    release.work()
    assert incident_of(release.storage, release.now).rollback.status == status
    assert [rollback.status for rollback in release.readout().rollbacks] == [status]


@pytest.mark.nightly
def test_under_a_plan_new_users_of_a_stopped_candidate_page_but_its_old_conversations_do_not(release):
    exposures = [json.loads(record.value) for record in release.topics.logs["exposures"][0]]
    conversations = [each["unitId"].removeprefix("user ") for each in exposures if each["variation"] == "candidate"]
    assert len(conversations) > MAX_STRAY_REQUESTS

    release.inbox.clear()
    for users, alarms in ((conversations[: MAX_STRAY_REQUESTS + 1], 0), (range(1000, 1030), 1)):
        release.expose(users, "candidate")
        go_on(release, 3)
        assert len(release.inbox.alarms) == alarms


@pytest.mark.nightly
def test_requests_just_before_a_quick_verification_are_no_relapse(tmp_path):
    play = Play(tmp_path)
    minute = 1 / 1440
    play.traffic(0, 10.3 * minute, 1_000)
    play.traffic(10.3 * minute, 12 * minute, 100, {"control": 1})
    SignalStore(play.storage).add(SIGNAL.model_copy(update={"time": to_microseconds(at(10 * minute))}))
    times = {"changed_at": at(10.3 * minute), "last_request": at(10.3 * minute), "status_at": at(10.5 * minute)}
    record = RollbackRecord(signal_id=SIGNAL.id, variation="candidate", status="rolled_back", detail="", **times)
    play.storage.create_once(record.file_name, msgspec.json.encode(record))
    assert headline(play.read()) == "Rolled back at 00:10, verified"
