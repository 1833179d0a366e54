"""The page of a readout: its first screen, its first chart, units of measurement, and traces."""

import re
from dataclasses import replace

import pytest
from msgspec import structs

from readout.decide.readout import readout
from readout.format import format_value
from readout.live_result import ActivityStep, Outage, RecentActivity, RequestSummary
from readout.observe.lake import observe
from readout.observe.saved import read_saved, text_to_save
from readout.observed import ObservedSignal
from readout.show.web.links import with_links
from readout.show.web.page import page
from readout.show.web.plots import ReleasePlots
from readout.show.web.right_now import leading_charts, right_now_section
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric, row, status

LATENCY = metric("latencyMs", "quantile", "each", "decrease", quantile=0.95)
ACTIONS = {"immediate": "serve <control>", "scoped": "exclude it"}


@pytest.fixture(scope="module")
def slow(tmp_path_factory):
    """Observe a candidate that falls back for every fifth user, and whose second call is slow."""
    play = Play(
        tmp_path_factory.mktemp("lake"),
        metrics={"solved": SOLVED, "latency": LATENCY},
        guardrailMetrics=["latency"],
        rollbackWhen={"fallbacks": {"above": 0.05, "window": "15m", "minimumUnits": 200}},
        rollbackAction=ACTIONS,
    )
    for number, (day, unit, variation) in enumerate(play.units(0, 6, 1500)):
        is_candidate = variation == "candidate"
        for call, latency in enumerate([500, 900 + number + 3000 * is_candidate, 500]):
            ran = {"traceId": f"{number:030}{call:02}", "fallbackUsed": is_candidate and number % 5 == 0}
            play.call(day + 5 * call * MINUTE, unit, variation, ran=ran, latencyMs=latency)
    play.expose(7, "later", "control")
    play.work()
    return observe(play.root, "route", at(7))


@pytest.mark.parametrize("width", [390, 1280])
def test_the_first_screen_has_the_action_and_the_metrics_and_no_label_is_cut_off(browser, slow, width):
    shown = browser.new_page(viewport={"width": width, "height": 800})
    shown.set_content(page(readout(slow), home="./"))
    assert "serve <control>" in shown.inner_text("header")
    first_row = shown.locator("#metrics tbody tr").first.bounding_box()
    assert first_row["y"] + first_row["height"] < 800

    labels = [each.bounding_box() for each in shown.locator(".frame").first.locator(".x:visible").all()]
    edges = [edge for box in labels for edge in (box["x"], box["x"] + box["width"])]
    assert len(labels) > 1
    assert edges == sorted(edges)
    assert edges[-1] <= width
    shown.close()


def test_the_first_chart_shows_the_reason_for_the_next_step(slow):
    def titles(observed):
        return [plot.title for plot in ReleasePlots(readout(observed)).in_order()][:2]

    assert titles(slow) == ["Latency, p95", "Share of calls"]
    signal = ObservedSignal("a" * 32, at(6), "candidate", "severe", "23% got a fallback", holds=True)
    fired = replace(slow, signals=[replace(signal, rule="fallbacks", subject="the fallback rate")])
    assert titles(fired) == ["Used a fallback", "Share of calls"]

    first_screen = page(readout(fired), home="./").partition('<section id="metrics">')[0]
    assert f'href="./signals/{signal.id}"' in first_screen
    assert "the fallback rate is" in first_screen
    assert signal.summary not in first_screen, "a second rate would only confuse"


def test_right_now_begins_with_an_outage_or_else_the_reason_for_the_next_step(slow):
    def first_chart(leading, **outages):
        totals = {"candidate": RequestSummary(20, 1, 4, 900, 0.01, refused=15)}
        activity = RecentActivity(60, [ActivityStep(at(7), totals)], totals, at(7), outages=outages)
        return re.search("Requests|Fallbacks|Median latency|Refused", right_now_section(activity, at(7), (), leading))[
            0
        ]

    signal = ObservedSignal("a" * 32, at(6), "candidate", "severe", "", holds=True, subject="the fallback rate")
    assert first_chart([]) == "Requests"
    assert first_chart(leading_charts(readout(slow))) == "Median latency"
    assert first_chart(leading_charts(readout(replace(slow, signals=[signal])))) == "Fallbacks"
    assert first_chart(["Fallbacks"], candidate=Outage(at(7), 20, 16)) == "Refused"


def test_too_many_fallbacks_are_a_problem_of_the_model_calls_with_one_rate(slow):
    def fallback_row(result):
        return re.search(r'"row">Used a fallback.*?</tr>', page(result), re.DOTALL)[0]

    assert status(readout(slow), "execution") == "broken"
    assert "%" not in fallback_row(readout(slow))

    tolerant = replace(slow, contract=slow.contract.replace("0.05", "0.5"))
    assert status(readout(tolerant), "execution") == "shown"
    assert "%" in fallback_row(readout(tolerant))

    signal = ObservedSignal("a" * 32, at(6), "candidate", "severe", "", holds=True, subject="the fallback rate")
    assert status(readout(replace(tolerant, signals=[signal])), "execution") == "broken"


def test_a_burst_of_signals_is_shown_as_one_line_of_text_and_one_chart_marker(browser, slow):
    signal = ObservedSignal("a" * 32, at(5), "candidate", "severe", "23% got a fallback", holds=True)
    signals = [replace(signal, id=str(number) * 32, time=at(5 + number / 100)) for number in range(5)]
    shown = browser.new_page(viewport={"width": 390, "height": 800})
    shown.set_content(page(readout(replace(slow, signals=[*signals, replace(signal, time=at(2))])), home="./"))
    assert shown.inner_text("header").count(signal.summary) == 1
    earlier, burst = (pin.bounding_box() for pin in shown.locator(".pins b").all())
    assert earlier["x"] + earlier["width"] <= burst["x"]
    assert shown.locator(".milestones b").all_inner_texts() == ["1", *"22222"]
    shown.close()


def test_the_axis_scale_does_not_exaggerate_a_tie(slow):
    result = readout(slow)
    days = [
        type(day)(day.at, day.calls, {"solved": {"control": 0.6, "candidate": 0.601}}) for day in result.timeline.days
    ]
    tied = readout(replace(slow, timeline=type(result.timeline)(days=days)))
    [chart] = (plot for plot in ReleasePlots(tied).in_order() if plot.title == "Solved")
    control, candidate = (line.dots[0].y for line in chart.lines)
    assert 0 < control - candidate < 1


def test_a_worse_metric_has_the_traces_of_the_worst_calls(slow, tmp_path):
    result = readout(slow)
    assert [(each.metric, each.variation) for each in result.traces] == [
        *[("latency", "control")] * 3,
        *[("latency", "candidate")] * 3,
    ]
    numbers = [int(each.trace_id[:30]) for each in result.traces]
    assert min(numbers) > 1480
    assert numbers[:3] == sorted(numbers[:3], reverse=True)
    assert {each.trace_id[30:] for each in result.traces} == {"01"}

    text = page(result, trace_url="https://traces.example.com/{traceId}")
    assert len(re.findall('href="https://traces.example.com/', text)) == 6
    assert "with the highest values; not a random sample" in text

    (tmp_path / "saved.json").write_text(text_to_save(slow))
    assert readout(read_saved(tmp_path / "saved.json", "route")).traces == result.traces


@pytest.mark.slow
def test_a_score_links_to_the_trace_of_the_scored_call(tmp_path):
    helpful = {"table": "scores.csv", "columns": {"trace": "trace", "value": "value"}}
    helpful |= {"kind": "mean", "aggregate": "mean", "window": "1h", "goal": "increase"}
    play = Play(tmp_path, metrics={"helpful": helpful}, primaryMetric="helpful", guardrailMetrics=[])
    lines = ["trace,value"]
    for number, (day, unit, variation) in enumerate(play.units(0, 2, 600)):
        for call in range(3):
            play.expose(day + call * MINUTE, unit, variation, traceId=f"{number:030}{call:02}")
        play.send("outcomes", day + 2 * MINUTE, unit, variation, event="rated", traceId="0")  # is not linked
        lines.append(f"{number:030}02,{(0.9 if variation == 'control' else 0.4) + number / 10_000}")
    (tmp_path / "scores.csv").write_text("\n".join(lines))

    traces = play.read().traces
    assert len(traces) == 6
    assert all(int(each.trace_id[:30]) < 20 and each.trace_id.endswith("02") for each in traces)


@pytest.mark.parametrize(
    ("definition", "written"),
    [
        (metric("latencyMs", "mean", "max", "decrease"), "2 ms"),
        (metric("wait_seconds", "mean", "max", "decrease"), "2 s"),
        (metric("estimatedCost", "mean", "sum", "decrease"), "$2"),
        (metric("estimatedCost", "mean", "sum", "decrease", measuredIn="CHF"), "2 CHF"),
        (metric("cost_eur", "mean", "sum", "decrease"), "€2"),
        (metric("Cost ($)", "mean", "sum", "decrease"), "$2"),
        (metric("Wait (s)", "mean", "max", "decrease"), "2 s"),
        (metric("Error(s)", "mean", "sum", "decrease"), "2"),
        (metric("Tokens (per s)", "mean", "mean", "increase"), "2"),
        (metric("Calls after hours", "mean", "sum", "decrease"), "2"),
        (metric("items", "mean", "sum", "increase"), "2"),
        (metric("latencyMs", "mean", "count", "decrease"), "2"),
    ],
)
def test_the_unit_of_measurement_comes_from_the_flag_file_or_the_field_name(tmp_path, slow, definition, written):
    contract = Play(tmp_path).contract(metrics={"solved": SOLVED, "latency": definition}, guardrailMetrics=["latency"])
    assert format_value(2, row(readout(replace(slow, contract=contract.text)), "latency")) == written


@pytest.mark.slow
def test_commands_become_links_where_pages_are_served():
    text = "<b>Refused: see evidence dlq ls, or evidence signals ack 5dd5 --why TEXT."
    assert with_links("Answer with --ignore x.", "a", None) == "Answer with <code>--ignore x</code>."
    ack = "<code>evidence signals ack 5dd5 --why TEXT</code>."
    link = '<a href="./dead-letters/a%2Fb">the dead letters</a>'
    assert with_links(text, "a/b", "./") == f"&lt;b&gt;Refused: see {link}, or {ack}"
    assert with_links(text, "a/b", None) == f"&lt;b&gt;Refused: see <code>evidence dlq ls</code>, or {ack}"


@pytest.mark.parametrize(
    ("flag_key", "link"), [("route", "./route?experiment=first"), ("healthz", "./?flag=healthz&amp;experiment=first")]
)
def test_the_link_to_an_earlier_experiment_keeps_its_flag(tmp_path, flag_key, link):
    play = Play(tmp_path)
    play.traffic(0, 1, 20)
    play.edit(key="second", states=[("ab", 2)])
    play.traffic(2, 3, 20)
    assert f'href="{link}"' in page(structs.replace(play.read(), flag_key=flag_key), home="./")


@pytest.mark.parametrize(("margin", "has_band"), [("10%", False), (None, False), (0.01, True)])
def test_a_margin_in_percent_of_nothing_has_no_band(tmp_path, margin, has_band):
    named = {"margin": margin} if margin else {}
    bad = metric("bad", "proportion", "last", "decrease", **named)
    play = Play(tmp_path, metrics={"solved": SOLVED, "bad": bad}, guardrailMetrics=["bad"])
    for number, (day, unit, variation) in enumerate(play.units(0, 6, 300)):
        play.call(day, unit, variation, bad=variation == "candidate" and number % 5 == 0)
    play.expose(7, "later", "control")
    solved_bar, bad_bar = re.findall(r'<svg class="interval.*?</td>', page(play.read()), re.DOTALL)
    assert ('"allowed"' in solved_bar, '"allowed"' in bad_bar) == (True, has_band)
