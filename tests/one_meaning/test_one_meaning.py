"""Facts, views, readouts, exports, `evidence unit`, rules and their queries agree with one plain model."""

import random
from contextlib import closing
from statistics import fmean
from typing import get_args

import pytest
from pydantic.alias_generators import to_snake

from contracts.flag_files.fields import MetricDefinition, RatioDefinition
from contracts.metrics.aggregates import AGGREGATES
from contracts.times import to_microseconds
from operations.results.api import open_lake
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.detector import WAITED_MINUTES, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import AnyDetector, detectors_of
from signals.unit_values.warehouse import add_table_rows
from sinks.committing.lineage import newest_manifests
from tests.support.metrics import model
from tests.support.metrics.model import Model
from tests.support.metrics.seeds import meaning_seeds
from tests.support.metrics.strategies import END, HOUR, VARIATIONS, Drawn, draw_metrics
from tests.support.readout.releases import BEGIN, row
from tests.support.readout.units import read_unit_path
from unit_metrics.views import connect

pytestmark = pytest.mark.slow

SECOND = 1_000_000
START = to_microseconds(BEGIN)
LOOK = 7 * HOUR
"""Some metric windows are still open then."""


@pytest.fixture(scope="module", params=meaning_seeds(1))
def drawn(request, tmp_path_factory):
    drawn = Drawn(tmp_path_factory.mktemp("lake"), request.param)
    play = drawn.play
    drawn.detectors = {detector.name: detector for detector in detectors_of(play.contract())}
    detectors = [*drawn.detectors.values()]

    play.work(close=False)
    drawn.in_worker = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, START)
    drawn.readout = play.read()
    drawn.history = read_history(play.root, detectors, play.contract().version, 0, START + 2 * END * SECOND)
    with closing(connect(play.root, flag="route")) as drawn.connection:
        yield drawn


@pytest.mark.nightly
def test_the_reference_model_and_data_generators_cover_every_metric_option(drawn):
    without_effect_on_values = {"goal", "margin", "measured_in", "values", "cuped", "cap"}  # in facts and rules
    assert {*MetricDefinition.model_fields, *RatioDefinition.model_fields} - without_effect_on_values == model.FIELDS
    metrics = [metric for seed in range(5) for metric in draw_metrics(random.Random(seed)).values()]  # noqa: S311
    assert {*map(to_snake, set().union(*metrics))} >= model.FIELDS
    assert {*model.AGGREGATES} == {*AGGREGATES}
    assert {type(detector) for detector in drawn.detectors.values()} == {*get_args(AnyDetector)}


def expected(drawn, name, reader):
    return pytest.approx({key: fmean(values) for key, values in Model(drawn, name, reader).values().items()})


def column(rows, name, unit=lambda row: row["unit_id"]):
    return {(unit(row), row["variation"]): row[name] for row in rows if row[name] is not None}


def ask(drawn, query):
    return drawn.connection.sql(query).to_arrow_table().to_pylist(maps_as_pydicts="strict")


def names(drawn):
    return [name for name in drawn.metrics if name != "ratio"]


def test_facts_match_the_reference_model(drawn):
    rows = ask(drawn, "FROM metrics_route QUALIFY row_number() OVER (PARTITION BY unit_id ORDER BY window_start) = 1")
    for metric in drawn.play.contract().fact_metrics:
        assert column(rows, metric.name) == expected(drawn, metric.name, model.FACTS), metric


def test_the_units_view_matches_the_reference_model(drawn):
    rows = ask(drawn, "FROM units_route")
    for name in names(drawn):
        attribute = drawn.metrics[name].get("unit")
        values = column(rows, name, lambda row, attribute=attribute: row["attributes"].get(attribute, row["unit_id"]))
        assert values == expected(drawn, name, model.UNITS_VIEW), drawn.metrics[name]
        if attribute:  # a view reads only the sources of the selected columns
            alone = ask(drawn, f"SELECT {name} FROM units_route WHERE {name} IS NOT NULL")  # noqa: S608 - our own name
            assert sorted(row[name] for row in alone) == sorted(row[name] for row in rows if row[name] is not None)


@pytest.mark.nightly
def test_the_comparison_view_and_the_export_match_the_reference_model(drawn):
    for rows in (ask(drawn, "FROM comparison_route"), open_lake(drawn.play.root).units("route").to_pylist()):
        for name in names(drawn):
            assert column(rows, name) == expected(drawn, name, model.READOUT), drawn.metrics[name]


def test_the_readout_matches_the_reference_model(drawn):
    for name, metric in drawn.metrics.items():
        own, shown = Model(drawn, name, model.READOUT), row(drawn.readout, name)
        for variation, value in zip(VARIATIONS, (shown.value, shown.control_value), strict=True):
            units, figure = own.overall(own.values(), variation)
            assert units < 2 or value == pytest.approx(figure), metric


@pytest.mark.nightly
def test_the_unit_command_matches_the_reference_model(drawn):
    counts = Model(drawn, "events", model.READOUT).values()
    unit, variation = max(counts, key=counts.get)
    [under] = read_unit_path(drawn.play.root, unit).flags
    assert under.counts_as == variation
    for metric in (metric for metric in under.metrics if not metric.unit):
        values = Model(drawn, metric.name, model.READOUT).values().get((unit, variation))
        assert metric.value == pytest.approx(values and fmean(values)), drawn.metrics[metric.name]


def signal_of(drawn, rule):
    """Return the signal that a rule would raise for the candidate, which is the same in workers and in backtests."""
    detector = drawn.detectors[rule]
    in_worker = drawn.in_worker[detector]
    if getattr(detector, "reads_warehouse", False):
        in_worker, _ = add_table_rows(str(drawn.play.root), detector.metric, in_worker, START + END * SECOND)

    signals = []
    for seen in (in_worker, drawn.history.observations[rule]):
        watches = detector.watch(seen, TimeRange(START + (LOOK - 300) * SECOND, START + LOOK * SECOND))
        [watch] = [watch for watch in watches if watch.variation == "candidate"]
        if detector.kind == "comparison":
            watch.since[-1] = START  # the estimated onset may leave few units
        signals.append(watch.signal(-1))
    assert signals[0] == signals[1]
    return signals[0]


def seen_by_query(drawn, signal):
    rows = drawn.connection.sql(drawn.detectors[signal.rule].query(signal)).fetchall()
    return next((tuple(figures) for variation, *figures in rows if variation == "candidate"), (0, None))


def seconds(signal):
    """Return when a signal's span begins, and how long its units have waited."""
    return (signal.evidence.since - START) / SECOND, signal.evidence.numbers.get(WAITED_MINUTES, 0) * 60


@pytest.mark.nightly
@pytest.mark.parametrize(("kind", "plan"), [("worse", None), ("segment", "team")])
def test_worse_by_rules_and_their_queries_match_the_reference_model(drawn, kind, plan):
    for name, metric in drawn.metrics.items():
        signal = signal_of(drawn, f"{kind}_{name}")
        own = Model(drawn, name, model.WORSE_BY, (0, LOOK - seconds(signal)[1], LOOK))
        values = own.values(plan)
        (units, value), (control_units, control) = (own.overall(values, variation) for variation in VARIATIONS)

        counted = min(units, control_units) if plan else units
        numbers = [*map(signal.evidence.numbers.get, ("units", "value", "control"))]
        assert numbers == [each and pytest.approx(each, rel=1e-5) for each in (counted, value, control)], metric
        assert seen_by_query(drawn, signal) == pytest.approx((units, value)), metric


@pytest.mark.nightly
def test_threshold_rules_and_their_queries_match_the_reference_model(drawn):
    for name in (name for name in drawn.metrics if f"threshold_{name}" in drawn.rules):
        signal, metric = signal_of(drawn, f"threshold_{name}"), drawn.metrics[name]
        since, wait = seconds(signal)
        missing = drawn.detectors[signal.rule].metric.missing
        is_above = "above" in drawn.rules[signal.rule]
        assert wait or missing is None or (missing < 0.4) == is_above, "a unit has not failed yet"

        reader = model.THRESHOLD_OF_EXPOSURES if wait or missing is not None else model.THRESHOLD_OF_EVENTS
        values = Model(drawn, name, reader, (since - wait, LOOK - wait, LOOK)).values(after_pause=bool(wait))
        units = [own for (_, variation), own in values.items() if variation == "candidate"]
        singles = [value for own in units for value in own]
        if metric["kind"] == "quantile":
            singles = [(value > 0.4) == is_above and value != 0.4 for value in singles]
        elif metric["kind"] == "proportion" and not is_above:
            singles = [1 - value for value in singles]
        weights = Model(drawn, name, reader).weights(units)
        assert_threshold(drawn, signal, len(units), fmean(singles, weights) if units else None)


def assert_threshold(drawn, signal, units, figure):
    numbers, detector = signal.evidence.numbers, drawn.detectors[signal.rule]
    measured = numbers["units"], numbers.get("mean", numbers.get("share"))
    assert measured == pytest.approx((units, figure or 0), rel=1e-5), (detector.metric, detector.rule)
    assert seen_by_query(drawn, signal) == pytest.approx((units, figure)), (detector.metric, detector.rule)


def of_candidate(drawn, source):
    events = [event for event in drawn.events if (event.source, event.variation) == (source, "candidate")]
    return sorted(events, key=lambda event: event.time)


@pytest.mark.parametrize("rule", ["failures", "fallbacks"])
def test_request_rules_and_their_queries_match_the_reference_model(drawn, rule):
    requests = [exposure for exposure in of_candidate(drawn, "exposure") if not exposure.fields["segments"]]
    marks, aggregate = ["fallbackUsed"], max
    if rule == "failures":
        marks, aggregate = ["failed"] + ["cancelled"] * drawn.rules[rule]["cancelled"], fmean

    signal, units = signal_of(drawn, rule), {}
    for request in requests:
        if seconds(signal)[0] <= request.time < LOOK:
            units.setdefault(request.unit, []).append(any(map(request.fields.get, marks)))
    assert_threshold(drawn, signal, len(units), fmean(map(aggregate, units.values())))


def test_severe_issues_and_missing_telemetry_see_all_their_events(drawn):
    checks = of_candidate(drawn, "guardrail")
    exposures = sorted((event for event in drawn.events if event.source == "exposure"), key=lambda event: event.time)
    for check in (event for event in drawn.events if event.source == "guardrail" and not event.variation):
        earlier = [each for each in exposures if each.unit == check.unit and each.time <= check.time + model.EARLINESS]
        just_before = [each for each in earlier if each.time >= check.time - 60]
        trace = check.fields.get("traceId", "none")
        traced = [each for each in exposures if each.unit == check.unit and each.fields["traceId"] == trace]
        is_of_candidate = {each.variation for each in traced or just_before or earlier} == {"candidate"}
        checks += [check] * (is_of_candidate and "attributes" not in check.fields)  # the mark is the only attribute
    findings = (each for each in checks if abs(each.fields["v"]) >= 0.5)
    reports = {(each.unit, each.time) for each in findings if each.fields["severity"] == "severe"}
    severe = drawn.detectors["severe"]
    signals = find_signal_changes(
        severe, drawn.history.observations["severe"], TimeRange(START - HOUR * SECOND, drawn.history.until), {}
    )
    first = next((signal for signal in signals if signal.variation == "candidate"), None)
    rows = ask(drawn, severe.query(first.model_copy(update={"ended": None}))) if first else []
    assert {(each["unit_id"], (each["event_time"] - BEGIN).total_seconds()) for each in rows} == reports

    silence = drawn.detectors["silence"]
    watches = silence.watch(drawn.history.observations["silence"], TimeRange(START, START + 4 * HOUR * SECOND))
    signal = next(watch for watch in watches if watch.variation == "candidate").signal(-1)
    rows = ask(drawn, silence.query(signal))
    queried = sum(each["events"] for each in rows if (each["variation"], each["kind"]) == ("candidate", "exposure"))
    assert (
        signal.evidence.numbers["exposures"]
        == queried
        == sum(each.time < 4 * HOUR for each in of_candidate(drawn, "exposure"))
    )


@pytest.mark.nightly
def test_a_fact_window_changes_no_value_of_a_unit(tmp_path):
    drawn = Drawn(tmp_path, 0, factWindow="1h")
    drawn.readout = drawn.play.read()
    with closing(connect(tmp_path, flag="route")) as drawn.connection:
        test_the_units_view_matches_the_reference_model(drawn)
        test_the_comparison_view_and_the_export_match_the_reference_model(drawn)
    test_the_readout_matches_the_reference_model(drawn)
    test_the_unit_command_matches_the_reference_model(drawn)
