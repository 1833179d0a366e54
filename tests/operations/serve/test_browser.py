"""On-call follows links on a phone, behind a password and a path prefix."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from signals.signal import Signal
from signals.store import SignalStore
from sinks.storage import LocalStorage
from tests.support.commands import run
from tests.support.http_requests import get
from tests.support.pipeline.lab import Lab, exposure
from tests.support.readout.lakes import BEGIN, joined
from tests.support.readout.releases import MINUTE, Play
from tests.support.signals.example import SIGNAL
from tests.support.signals.incidents import CONTRACT, replayed, written
from tests.support.waiting import until
from tests.support.web_server import computed, login, served

pytestmark = pytest.mark.slow

WIDTH = 390
COUNT_LINES = """(cell) => {
  const text = new Range();
  text.selectNodeContents(cell);
  return text.getClientRects().length;
}"""


@pytest.fixture
def phone(browser):
    credentials = {"username": "kim", "password": "secret"}
    page = browser.new_page(viewport={"width": WIDTH, "height": 800}, http_credentials=credentials)
    page.set_default_timeout(120_000)
    messages = []
    page.on("console", lambda message: messages.append(message.text))
    yield page
    page.close()
    assert messages == []


def follow(phone, selector: str) -> str:
    """Follow a link, and return the text of its page, which must fit the screen."""
    phone.wait_for_selector(selector)
    phone.locator(selector).first.click()
    phone.wait_for_load_state()
    assert phone.evaluate("document.documentElement.scrollWidth") <= WIDTH
    return phone.inner_text("main")


def test_the_signal_page_shows_the_action_and_links_to_units_and_the_readout(phone, tmp_path: Path) -> None:
    lake = written(tmp_path / "lake", "fallbacks")
    [fired] = [signal for rule in replayed(lake)["rules"] for signal in rule["fired"]]
    SignalStore(LocalStorage(lake)).add(Signal.model_validate(fired))
    with served(lake, "/evidence", serve_password="secret") as address:
        computed(address + CONTRACT.flag_key, login("secret"))
        phone.goto(address)
        assert "default to fallback" in follow(phone, "text=Incident: fallback_guardrail")
        phone.wait_for_selector("svg .harmed")
        assert "a fallback" in follow(phone, "a[href*='?unit=']")
        assert "Updated " in follow(phone, f"a:text('{CONTRACT.flag_key}')")
        assert "1 of 1 needs a decision" in follow(phone, "text=All experiments")
        assert "EvidenceRollbackSignal" in follow(phone, "text=Runbooks")

        readout = json.loads(get(f"{address}api/readouts/{CONTRACT.flag_key}", login("secret")).text)
        [row] = json.loads(get(f"{address}api/overview", login("secret")).text)["flags"]
        assert row["units"] == sum(readout["units"].values()) > 0


@pytest.mark.nightly
def test_dead_letters_and_acknowledgements_are_shown_as_text(phone, tmp_path: Path) -> None:
    lab = Lab()
    lab.publish("exposures", exposure("a", 0), exposure("b", 0).replace(b"control", b"<i>typo"))
    lake = joined(tmp_path, lab)
    SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"kind": "severe_issue"}))
    assert run({"EVIDENCE_LAKE": str(lake)}, "signals", "ack", SIGNAL.id[:4], "--why", "<b>a drill").returncode == 0
    with served(lake) as address:
        phone.goto(address)
        letters = follow(phone, "a.count")
        assert "unknown_variation" in letters
        assert "<i>typo" in letters
        assert "evidence dlq show exposures/0/1" in letters
        assert "continues, acknowledged" in follow(phone, "nav >> text=Incidents")
        assert "<b>a drill" in follow(phone, "tbody a")


@pytest.mark.nightly
def test_a_first_visit_after_the_first_exposures_shows_them_in_all_sections(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 600)
    start = (datetime.now(UTC) - BEGIN) / timedelta(days=1) - 3 * MINUTE
    play = Play(tmp_path)
    with served(tmp_path) as address:
        assert "No exposures have come yet" in computed(f"{address}route").text
        play.traffic(start, start + MINUTE, 20)
        play.work()
        until(lambda: "No exposures have come yet" not in get(f"{address}route").text, 30, "the exposures")
        assert "no request from the last hour" not in computed(f"{address}route").text


@pytest.mark.nightly
def test_an_open_readout_shows_new_requests_and_keeps_its_open_sections(phone, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    start = (datetime.now(UTC) - BEGIN) / timedelta(days=1) - 3 * MINUTE
    play = Play(tmp_path)
    play.traffic(start, start + MINUTE, 20)
    play.work()
    with served(tmp_path) as address:
        phone.goto(f"{address}route")
        follow(phone, "text=What each variation runs")
        play.call(start + MINUTE, "new", "candidate", estimatedCost=0.042)
        play.work()
        phone.wait_for_selector("#right-now td:text('$0.042')")
        assert phone.is_visible("td:text('gpt-4.1')")

        for number in range(30):
            play.expose(start + 2 * MINUTE, f"failed {number}", "candidate", failed=True)
        play.work()
        phone.wait_for_selector("h1:text('candidate is failing 100% of requests')", timeout=30_000)
        phone.goto("about:blank")


@pytest.mark.nightly
def test_an_update_that_is_under_way_keeps_what_is_typed(phone, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    lab = Lab()
    lab.publish("exposures", exposure("a", 0))
    with served(joined(tmp_path, lab)) as address:
        phone.goto(address)
        updates = []
        phone.route(address, lambda update: updates.append(update))  # noqa: PLW0108 - Playwright needs a function
        until(lambda: phone.title() and updates, 30, "an update")  # Playwright calls handlers only within its calls
        phone.fill("input[name=unit]", "ada")
        updates[0].continue_()
        phone.wait_for_selector("text=Updates are paused", timeout=30_000)
        assert phone.input_value("input[name=unit]") == "ada"
        phone.goto("about:blank")


@pytest.mark.nightly
def test_open_lists_show_what_happens_later(phone, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    lab = Lab()
    lab.publish("exposures", exposure("a", 0))
    lake = joined(tmp_path, lab)
    with served(lake) as address:
        phone.goto(f"{address}signals/")
        assert "No incident" in phone.inner_text("main")
        SignalStore(LocalStorage(lake)).add(SIGNAL.model_copy(update={"kind": "severe_issue"}))
        phone.wait_for_selector("text=1 incident needs attention", timeout=30_000)
        phone.goto("about:blank")


@pytest.mark.nightly
def test_a_lookup_takes_the_exact_id_and_the_overview_updates_afterwards(phone, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("operations.serve.site.CATALOG_S", 0.3)
    play = Play(tmp_path)
    play.expose(0, "ada", "control")
    play.expose(0, "ada ", "candidate")
    play.work()
    with served(tmp_path) as address:
        assert "as control" in get(f"{address}?unit=%20ada").text  # pasted with a stray space
        assert 'href="./?unit=ada%20"' in get(f"{address}?unit=ADA").text
        phone.goto(address)
        phone.fill("input[name=unit]", "ada ")
        phone.press("input[name=unit]", "Enter")
        phone.wait_for_selector("h1:text('as candidate')")
        assert phone.evaluate(COUNT_LINES, phone.query_selector("th:text('Solved')")) == 1
        phone.go_back()
        SignalStore(play.storage).add(SIGNAL.model_copy(update={"kind": "severe_issue"}))
        phone.wait_for_selector("a[href*='signals/']:text('Incident:')", timeout=30_000)
        phone.goto("about:blank")


@pytest.mark.nightly
def test_an_incident_lists_affected_units_that_have_no_traces(tmp_path: Path) -> None:
    lake = written(tmp_path, "fallbacks", has_traces=False)
    [fired] = [signal for rule in replayed(lake)["rules"] for signal in rule["fired"]]
    SignalStore(LocalStorage(lake)).add(signal := Signal.model_validate(fired))
    with served(lake) as address:
        until(lambda: "Affected units" in get(f"{address}signals/{signal.id}").text, 60, "the explanation")
        page = get(f"{address}signals/{signal.id}").text
    assert (page.count("?unit="), "<small>trace" in page) == (5, False)
    shown = run({"EVIDENCE_LAKE": str(lake)}, "signals", signal.id)
    assert "Affected units" in shown.stdout
