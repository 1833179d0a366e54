"""What on-call reads on the pages is current, and agrees with the commands."""

import re
from datetime import UTC, datetime
from threading import Event

import pytest

from contracts.durations import MINUTE
from contracts.times import parse_time, to_datetime
from readout.format import moment
from readout.observe.data_quality.dead_letters import DeadLetterCounter
from readout.show.web.signals import incident_page
from signals.explanation import explain_incident
from signals.incident_status import IncidentStatus
from signals.incidents import incidents_of
from signals.signal import Signal
from signals.store import SignalStore
from sinks.folders import Folder
from sinks.storage import LocalStorage
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.http_requests import get
from tests.support.pipeline.lab import HOUR, Lab, exposure
from tests.support.readout.lakes import joined
from tests.support.signals.example import SIGNAL
from tests.support.signals.incidents import replayed, written
from tests.support.waiting import until
from tests.support.web_server import served

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def incident(tmp_path):
    """Give the signal of a lake in `tmp_path` whose candidate falls back."""
    [fired] = [signal for rule in replayed(written(tmp_path, "fallbacks"))["rules"] for signal in rule["fired"]]
    SignalStore(LocalStorage(tmp_path)).add(signal := Signal.model_validate(fired))
    return signal


def test_dead_letters_are_dated_by_their_rejection_and_the_largest_fault_comes_first(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", exposure("a", 0), exposure("b", 48))
    lab.checkpoint(lab.reader(), close=True, everything=True)
    lab.now += 72 * HOUR
    misspelt = [exposure("c", 1).replace(b"control", name) for name in (*[b"typo"] * 5, b"another")]
    lab.publish("exposures", exposure("late", 1), *misspelt)
    lab.checkpoint(lab.reader(), close=True, everything=True)

    groups = DeadLetterCounter(str(tmp_path)).count(lab.now + MINUTE).groups
    assert [(group.variation, group.in_last_hour) for group in groups] == [("typo", 5), ("another", 1), ("control", 1)]
    assert {(group.topic, group.first) for group in groups} == {("exposures", to_datetime(lab.now))}
    with served(tmp_path) as address:
        until(lambda: "Counted through" in get(f"{address}dead-letters/").text, 90, "the lake's progress")


def test_a_late_record_from_kafka_is_counted_in_a_lake_that_has_an_import(tmp_path):
    lab = lab_on_disk(tmp_path)
    for hour in (72, 1):
        lab.publish("exposures", exposure(f"at {hour}", hour))
        lab.checkpoint(lab.reader(), close=True, everything=True)
    LocalStorage(tmp_path).replace(f"{Folder.IMPORTS}/000000.json", b"{}")
    assert [group.reason for group in DeadLetterCounter(str(tmp_path)).count(lab.now).groups] == ["late"]


def test_only_the_time_after_the_lakes_progress_is_marked_as_incomplete(incident, tmp_path):
    [grouped] = incidents_of([incident])
    about = explain_incident(tmp_path, grouped, incident)
    end = parse_time(about["rule"]["curves"][0]["points"][-1]["at"])
    for curve in about["rule"]["curves"]:  # as after a rollback that has disabled the flag
        curve["points"][-10:] = [point | {"value": None} for point in curve["points"][-10:]]

    def shaded_width(progress):
        page = incident_page(IncidentStatus(grouped), incident, end, about, complete_through=to_datetime(progress))
        return [float(width) for width in re.findall(r'class="incomplete" x="[\d.]+" width="([\d.]+)"', page)]

    minutes = len(about["rule"]["curves"][0]["points"])
    assert shaded_width(end - MINUTE) == [pytest.approx(100 / minutes, abs=0.01)]
    assert shaded_width(end) == []


def test_an_incident_is_explained_anew_after_a_deletion(incident, tmp_path, monkeypatch):
    with served(tmp_path) as address:
        until(lambda: "?unit=" in get(f"{address}signals/{incident.id}").text, 60, "the affected units")
        monkeypatch.setattr("signals.explanation._MAX_TRACES", 0)  # as if its units were erased
        assert "?unit=" in get(f"{address}signals/{incident.id}").text
        LocalStorage(tmp_path).replace(f"{Folder.FORGETTING}/journal", b"")
        assert "?unit=" not in get(f"{address}signals/{incident.id}").text


def test_a_page_resumes_after_a_key_press_and_names_an_ended_login(browser, tmp_path, monkeypatch):
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    lab = Lab()
    lab.publish("exposures", exposure("a", 0))
    page = browser.new_page()
    with served(lake := joined(tmp_path, lab)) as address:
        page.goto(f"{address}signals/")
        page.keyboard.press("Tab")
        focused = page.inner_text(":focus")
        page.wait_for_selector("text=Updates are paused")
        SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"kind": "severe_issue"}))
        page.wait_for_selector("text=1 incident needs attention", timeout=60_000)
        assert page.inner_text(":focus") == focused

        page.route(f"{address}signals/", lambda update: update.fulfill(status=401, body="Log in"))
        page.wait_for_selector("text=your login has ended")
    page.close()


def test_ids_that_only_look_alike_are_suggested_and_the_manual_accepts_a_slash(tmp_path):
    lab = Lab()
    lab.publish("exposures", exposure("jos\u00e9", 0))
    with served(joined(tmp_path, lab)) as address:
        for typed in ("jose%CC%81", "jos%E2%80%8B%C3%A9"):
            assert 'href="./?unit=jos%C3%A9"' in get(f"{address}?unit={typed}").text
        assert get(f"{address}docs/alerts/").text == get(f"{address}docs/alerts").text


def test_a_trailing_slash_leads_to_the_same_page(incident, tmp_path):
    paths = ["api/overview", "api/pipeline", f"api/readouts/{incident.flag_key}", f"dead-letters/{incident.flag_key}"]
    with served(tmp_path, "/evidence") as address:
        for path in [*paths, f"signals/{incident.id}", "healthz"]:
            assert get(f"{address}{path}/?owner=kim").status == 200, path
        assert get(f"{address}dead-letters/unknown/").status == 404


def test_an_old_count_of_dead_letters_is_never_the_heading(tmp_path, monkeypatch):
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.5)
    monkeypatch.setattr("operations.serve.site._COUNT_S", 0.1)
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", exposure("a", 0))
    lab.checkpoint(lab.reader(), close=False)
    may_count, count = Event(), DeadLetterCounter.count
    monkeypatch.setattr(DeadLetterCounter, "count", lambda *arguments: may_count.wait(60) and count(*arguments))

    def heading():
        return re.search("<h1>(.*?)</h1>", get(f"{address}dead-letters/").text)[1]

    may_count.set()
    with served(tmp_path) as address:
        until(lambda: heading().startswith("No dead letters up to "), 60, "the first count")
        may_count.clear()
        lab.publish("exposures", *[exposure("b", 0).replace(b"control", b"typo")] * 44)
        lab.checkpoint(lab.reader(), close=False)
        until(lambda: heading() == "Waiting for a new count", 10, "the count to be old")
        may_count.set()
        until(lambda: heading() == "44 dead letters", 60, "the new count")


def test_a_date_of_another_year_has_its_year():
    time = datetime(2026, 12, 31, 23, 5, tzinfo=UTC)
    assert (moment(time, time), moment(time, time.replace(year=2027))) == (
        "31 December 23:05",
        "31 December 2026 23:05",
    )
