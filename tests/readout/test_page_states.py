"""What the page of `evidence init`'s flag says first in each state of a release, and that it fits a phone."""

import re
from dataclasses import replace as replace_row
from datetime import timedelta
from html import unescape

import pytest
from msgspec.structs import replace
from rich.console import Console

from readout.decide.explain import explanation
from readout.format import format_value, metric_label
from readout.result import SignalRow
from readout.show import live_words, release_words, words
from readout.show.terminal import render_readout
from readout.show.web.overview import FlagRow, by_urgency, summarize
from readout.show.web.page import page
from readout.show.web.site import PageAge, with_age
from tests.support.flag_services.splits import FLAGS
from tests.support.readout.starter_release import StarterRehearsal

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def states(tmp_path_factory):
    """Play a release, and return its readout in each state."""
    folder = tmp_path_factory.mktemp("release")
    readouts = {}

    def advance(to):
        release.advance(to=to, why="Ready")
        release.respond(1)

    def fail(state, variation):
        release.serve(0.05, 40, failing=[variation])
        readouts[state] = release.readout()

    with FLAGS["flagd"](folder, lambda: 0) as flag:
        release = StarterRehearsal(folder, flag, {"canary": "20%", "test": "28d"})
        fail("outage before the start", "control")
        release.serve(2, 10)
        advance("canary")
        release.serve(2, 200)
        advance("ab")
        release.serve(3, 200)
        release.respond(1)
        readouts["first day"] = release.readout()
        release.serve(57, 500)
        release.serve(1, 200)
        release.respond(1)
        readouts["test"] = release.readout()

        fail("outage in the test", "candidate")
        signal = release.raise_signal(kind="failures")
        release.respond(1)
        release.serve(0.3, 60)
        release.end_signal(signal)
        release.respond(2)
        release.serve(5, 50)
        readouts["rolled back"] = release.readout()

        for stage in ("canary", "ab", "expand"):
            advance(stage)
            release.serve(2, 100)
            release.respond(1)
        advance("finish")
        release.serve(1, 100)
        readouts["finished"] = release.readout()
        fail("outage after the finish", "candidate")
    return readouts


def headlines(result):
    """Return the headline of the page, and the first lines on a terminal."""
    console = Console(width=200)
    with console.capture() as terminal:
        console.print(render_readout(result, 200))
    return unescape(re.search(r"<h1.*?>(.*)</h1>", page(result))[1]), terminal.get().splitlines()[:8]


@pytest.mark.parametrize(
    ("state", "headline"),
    [
        ("outage before the start", "gpt-4.1 is failing 100% of requests"),
        ("test", "Continue the test"),
        ("outage in the test", "candidate is failing 100% of requests"),
        ("rolled back", "Rolled back "),
        ("finished", "Finished: candidate was released"),
        ("outage after the finish", "gpt-5 is failing 100% of requests"),
    ],
)
def test_the_page_and_the_terminal_have_the_same_headline(states, state, headline):
    on_page, on_terminal = headlines(states[state])
    assert on_page.startswith(headline)
    assert on_page in on_terminal
    assert "no value" not in page(states[state])


def test_an_outage_without_a_signal_says_how_to_stop_only_a_candidate(states):
    assert "To stop at once" in page(states["outage in the test"]).partition("</header>")[0]
    assert "control is retired" in page(states["outage after the finish"]).partition("</header>")[0]
    assert "To stop at once" not in page(states["outage before the start"])


@pytest.mark.parametrize(
    ("severity", "minutes_since_ends", "headline"),
    [
        ("severe", [None], "candidate is failing"),
        ("warning", [None], "Continue the test"),
        ("severe", [5], "Continue the test"),
        ("severe", [5, 15], "candidate is failing, on and off"),
        ("severe", [65, 75], "Continue the test"),
    ],
)
def test_an_incident_is_the_headline_while_it_goes_on(states, severity, minutes_since_ends, headline):
    result = states["test"]
    began = result.as_of - timedelta(hours=2)
    signal = SignalRow("a" * 16, began, "candidate", severity, "9% failed", holds_release=True, incident_id="b" * 16)
    signal = replace(signal, rule="unanswered_requests", subject="the failure rate")
    signals = [
        replace(signal, holds_release=False, ended=result.as_of - timedelta(minutes=minutes)) if minutes else signal
        for minutes in minutes_since_ends
    ]
    assert headlines(replace(result, signals=signals))[0] == headline


def test_the_charts_show_the_incident_hours_after_its_rollback(states):
    result = states["rolled back"]
    assert "candidate" not in result.right_now.variations
    section = re.search(r'<section id="before-rollback".*?</section>', page(result), re.DOTALL)[0]
    failures = section.partition("<figcaption>Unanswered requests")[2].partition("</figure>")[0]
    assert re.search(r'class="dot c1".*?: 100%</title>', failures)
    assert states["finished"].before_rollback is None


@pytest.mark.parametrize("state", ["first day", "test"])
def test_a_running_test_fits_four_phone_screens(browser, states, state):
    result = states[state]
    phone = browser.new_page(viewport=PHONE)
    phone.set_content(with_age(page(result, home="./"), PageAge(result.as_of), result.as_of))
    assert phone.evaluate("document.documentElement.scrollHeight") <= 4 * PHONE["height"]
    phone.close()


def test_the_rest_of_a_running_test_opens_on_request(browser, states):
    result = states["test"]
    phone = browser.new_page(viewport=PHONE)
    phone.set_content(page(result, home="./"))
    assert not any(proof.text in phone.inner_text("main") for proof in result.proofs)

    while (closed := phone.locator("details:not([open]) > summary:visible")).count():
        closed.first.click()
    assert phone.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    text = " ".join(phone.inner_text("main").split())
    assert [fact for fact in facts_of(result) if " ".join(fact.split()) not in text] == []
    assert phone.locator("#segments tbody tr:visible").count() == len(result.segments_by_metric) == 6
    assert phone.locator("figure:visible").count() == phone.locator("figure").count() >= 10
    assert phone.locator("#over-time figure").count() >= 3
    phone.close()


EDGES = """() => [...document.querySelectorAll(".interval")].filter((svg) => svg.checkVisibility()).flatMap((svg) => {
  const width = svg.getBoundingClientRect().width;
  return [...svg.querySelectorAll(".allowed, .range")].map((part) => part.getBBox())
    .flatMap((box) => [box.x / width, (box.x + box.width) / width]);
})"""


def test_bars_and_their_margins_have_the_same_proportions_on_a_phone_and_a_desktop(browser, states):
    edges = []
    for width in (PHONE["width"], 1200):
        screen = browser.new_page(viewport={"width": width, "height": 900})
        screen.set_content(page(states["test"], home="./"))
        edges.append(screen.evaluate(EDGES))
        screen.close()
    assert len(set(edges[0])) > 4
    assert edges[0] == pytest.approx(edges[1], abs=0.005)


def test_the_overview_lists_harm_first_and_gives_its_step(states):
    rows = [replace_row(summarize(states[state]), flag_key=state) for state in ("test", "outage in the test")]
    rows.append(FlagRow("not started", "ready", "Start", awaits_approval=True))
    first, *_ = by_urgency(rows, [], 0)
    assert (first.flag_key, first.step) == ("outage in the test", "Find the cause")


def facts_of(result):
    """Yield what the page of a running test must say somewhere."""
    yield from (result.question, explanation.summary(result), result.sql, result.contract_version)
    yield from (result.decision.owner, result.decision.stop, result.decision.scoped)
    yield live_words.describe_protection(result.protection, result.as_of)
    yield from ("All variations have about the same rate of faults", "A test of the model alone", "intention to treat")
    yield from (proof.text for proof in result.proofs)
    yield from (words.CHECKS[check.name] for check in result.checks)
    yield from (milestone.text for milestone in result.timeline.milestones)
    yield from (f"{metric_label(row)} by segment" for row in result.segments_by_metric)
    yield from (format_value(row.value, row) for row in result.metrics)
    for metric in live_words.provisional_metrics(result):
        yield from (live_words.provisional_cell(metric, name)[0] for name in result.units)
        yield from live_words.last_seen(metric, result.as_of)
    for _, text in release_words.summary(result.flag_key, result.release):
        yield text.rpartition("After that: ")[2]
    for position, step in enumerate(result.release.steps, 1):
        yield from release_words.step_cells(step, position)
