"""Harm, a doubt about the data and a trade-off all pause a candidate, but have their own headlines."""

import json
import re

import pytest
from rich.console import Console

from readout.decide.explain import explanation
from readout.show.terminal import render_readout
from responder.respond.next_steps import NextStepAnnouncer
from tests.support.http_requests import get
from tests.support.importing_user import User, at, tickets
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.rehearsal import Inbox
from tests.support.web_server import computed, served

pytestmark = pytest.mark.slow

BETTER = {"solved": lambda n, x: int(x < 0.6 + 0.2 * (n % 2))}
DEARER = {"Cost ($)": lambda n, x: round((0.0011 + 0.0001 * x) * (1 + 0.06 * (n % 2)), 7)}
COLUMNS = {
    "harm": DEARER,
    "doubt": BETTER | {"time": lambda n, _: "never" if n % 20 == 1 else at(n)},
    "trade_off": BETTER | DEARER,
}
HEADLINES = {
    "harm": r"Do not roll out candidate",
    "doubt": r"No verdict until 100 skipped rows are corrected",
    "trade_off": r"Your choice: candidate is better on solved \(\+\d+\.\d points\), but worse on cost \(\+6\.?\d?%\)",
}


def imported(folder, **columns):
    user = User(folder)
    user.imports("test.csv", *tickets(2_000, **columns))
    return user


@pytest.mark.nightly
@pytest.mark.parametrize("kind", HEADLINES)
def test_each_kind_of_pause_has_one_headline_everywhere(kind, browser, tmp_path):
    user = imported(tmp_path, **COLUMNS[kind])
    page = browser.new_page()
    with served(tmp_path / "lake") as address:
        computed(f"{address}test")
        page.goto(f"{address}test")
        headline = page.inner_text("h1")
        assert not page.is_visible("#proofs")
        page.goto(address)
        assert page.inner_text(".step b") == headline
        [row] = json.loads(get(f"{address}api/overview").text)["flags"]
    page.close()
    assert re.fullmatch(HEADLINES[kind], headline)
    assert (row["next_step"], row["proposal"], row["pause_kind"]) == ("pause", "pause", kind)

    result, inbox, console = user.readout("test"), Inbox(), Console(width=200, record=True, quiet=True)
    NextStepAnnouncer(MemoryStorage(), inbox, "", lambda _: None).announce_if_changed(result, 0)
    assert inbox.titles == [headline]
    assert headline in "".join(part.text for part in console.render(render_readout(result, 200)))


@pytest.mark.nightly
def test_the_suggested_margin_accepts_the_price_and_the_page_says_that_it_lacks_it(browser, tmp_path):
    user = imported(tmp_path, **COLUMNS["trade_off"])
    page = browser.new_page()
    with served(tmp_path / "lake", flags=str(tmp_path / "flags")) as address:
        computed(f"{address}test")
        page.goto(f"{address}test")
        lead = page.inner_text(".lead")
        assert "(at least once per unit); the price is cost, at $0.00122 against $0.00115 (sum per unit)" in lead
        assert "Otherwise keep control" in lead
        assert (page.locator("svg.worse .allowed").count(), page.is_visible("#newer-file")) == (0, False)

        [margin] = re.findall(r"write (margin: \S+) for cost in \S+/flags/test.yaml", lead)
        *_, command = page.locator(".lead code").all_inner_texts()
        assert command == f"evidence import --local {tmp_path}/test.csv --flag=test"
        file = tmp_path / "flags" / "test.yaml"
        file.write_text(file.read_text().replace("goal: decrease", f"goal: decrease, {margin}"))
        page.wait_for_selector("#newer-file:has-text('test.yaml is newer')", timeout=60_000)
    page.close()

    user.imports("test.csv")
    result = user.readout("test")
    assert explanation.headline(result) == "Expand candidate"
    assert re.search(r"The accepted price: cost \(\+6\.?\d?%, margin [\d.]+%\)", explanation.summary(result))


@pytest.mark.nightly
def test_harm_is_announced_after_a_doubt_although_both_pause(tmp_path):
    inbox = Inbox()
    announcer = NextStepAnnouncer(MemoryStorage(), inbox, "", lambda _: None)
    for kind in ("doubt", "harm"):
        (tmp_path / kind).mkdir()
        result = imported(tmp_path / kind, **COLUMNS[kind]).readout("test")
        announcer.announce_if_changed(result, 0)
        announcer.announce_if_changed(result, 1)
    assert inbox.titles == [HEADLINES["doubt"], HEADLINES["harm"]]


@pytest.mark.nightly
def test_a_headline_that_stops_one_candidate_names_the_winner(tmp_path):
    columns = {
        "variation": lambda n, _: ("control", "dear", "good")[n % 3],
        "solved": lambda n, x: int(x < 0.6 + 0.2 * (n % 3 == 2)),
        "cost": lambda n, x: 1 + x / 10 + (n % 3 == 1),
    }
    assert explanation.headline(imported(tmp_path, **columns).readout("test")) == "Do not roll out dear; good wins"


@pytest.mark.nightly
def test_a_ramped_test_gives_the_figures_of_a_spreadsheet(tmp_path):
    def is_candidate(number):
        return number % (10 if number < 2_000 else 2) == 1

    rows = tickets(
        4_000,
        variation=lambda n, _: "candidate" if is_candidate(n) else "control",
        solved=lambda n, x: int(x < 0.3 + 0.3 * (n >= 2_000) + 0.1 * is_candidate(n)),
    )
    User(tmp_path).imports("test.csv", *rows)
    solved = [[row["solved"] for row in rows if row["variation"] == name] for name in ("candidate", "control")]
    candidate, control = (sum(values) / len(values) for values in solved)
    with served(tmp_path / "lake") as address:
        assert f"over all units, solved is {candidate:.1%} against {control:.1%}" in computed(f"{address}test").text


@pytest.mark.nightly
def test_a_second_import_of_the_same_dates_has_no_dead_letters(tmp_path):
    user = imported(tmp_path)
    user.imports("other.csv", *tickets(ticket=lambda n, _: f"other {n}"), flag="other")
    assert user.query("SELECT flag_key, count(*) FROM facts GROUP BY ALL") == [("other", 400), ("test", 2_000)]
    assert user.query("FROM unjoined") == []

    user.imports("more.csv", *tickets(ticket=lambda n, _: f"more {n}"), flag="other")  # late, but they count
    assert sum(user.readout("other").units.values()) == 800
    with served(tmp_path / "lake") as address:
        assert "No dead letters" in get(f"{address}dead-letters/").text
