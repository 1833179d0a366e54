"""A readout skips the long times before and after a test. That changes nothing but its timeline."""

import msgspec
import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from readout.decide.readout import readout
from readout.observe.lake import observe_snapshot
from readout.show.live_words import last_seen, source_hints
from tests.support.flag_services.splits import FLAGS
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, row, said, split
from tests.support.rehearsal import Rehearsal
from unit_metrics.experiments import selection
from unit_metrics.views import read_experiment

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

LONG_WINDOW = {
    "metrics": {"solved": SOLVED, "cost": COST | {"window": "20d", "minimumWindow": "1h"}},
    "factWindow": "1h",
}


def read(play):
    """Return the readout, and the days of the files that it has selected."""

    def of(reader, experiment):
        result = readout(observe_snapshot(reader, experiment, at(play.now)).release)
        return result, {file.name.split("/")[2] for file in reader.whole.snapshot.files}

    play.work()
    return read_experiment(play.root, "route", of)


def figures(result):
    decoder = msgspec.json.Decoder(float_hook=lambda text: round(float(text), 6))
    times_of_others = {"experiments": result.experiments[-1].from_ if len(result.experiments) == 1 else None}
    return decoder.decode(msgspec.json.encode(result)) | {"timeline": None} | times_of_others


def assert_as_with_all_days(play, monkeypatch):
    """Return the readout, and the number of days that it has skipped."""
    result, days = read(play)
    with monkeypatch.context() as patch:
        patch.setattr(selection, "FIRST_MARGIN", 1_000 * DAY)
        expected, all_days = read(play)
    assert figures(result) == figures(expected)
    return result, len(all_days - days)


def test_the_months_of_control_alone_before_a_first_test_are_skipped(tmp_path, monkeypatch):
    play = Play(tmp_path, states=[("ab", 60)])
    play.traffic(0, 60, 120, split(0))
    play.traffic(60, 64, 400, gain=0.3)

    result, skipped = assert_as_with_all_days(play, monkeypatch)
    assert skipped > 40
    assert result.experiments[0].from_ == at(0)
    assert result.timeline.days[0].at == at(45)


def test_the_note_on_early_exposures_names_its_period(tmp_path):
    play = Play(tmp_path, states=[("offline", 0), ("ab", 60)])
    for day in (1, 44.9, 50, 51):
        play.call(day, f"early{day}", "candidate")
    play.traffic(60, 62, 40)

    assert f"2 exposures between {at(45):%-d %B} and the first live state" in said(read(play)[0])


@pytest.mark.parametrize("start", [60, 2])
def test_a_rare_event_is_called_unseen_only_for_the_days_that_were_read(tmp_path, start):
    refund = metric(None, "proportion", "happened", "decrease", event="refund")
    play = Play(tmp_path, states=[("ab", start)], metrics={"solved": SOLVED, "cost": COST, "refund": refund})
    play.traffic(0, start, 30, split(0))
    play.traffic(start, start + 1, 20)

    result, _ = read(play)
    period = f" since {at(45):%-d %B}" if start == 60 else ""
    assert source_hints(result) == [f"No event named 'refund' has arrived{period}. Events that did arrive: done."]
    assert last_seen(result.provisional[-1], result.as_of) == {"refund": f"not{period}" if period else "never"}


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("reused", ["eventId", "userRequestId", None])
def test_an_id_from_weeks_before_the_test_counts_as_in_the_whole_lake(tmp_path, monkeypatch, is_first, reused):
    play = Play(tmp_path, states=[("ab", 40)] if is_first else [("ab", 0)], **LONG_WINDOW)

    def serve(since, until, rate):
        for number, (day, _, _) in enumerate(play.units(since, until, 120)):
            ids = {reused: "always the same"} if reused and number % 3 else {}
            ran = ids if reused == "userRequestId" else None
            play.call(day, f"user{number}", ("control", "candidate")[number % 2], rate, ran=ran, **ids)

    play.traffic(0, 40, 80)
    serve(25, 28, 0.1)
    if not is_first:
        play.edit(day=40, key="second", states=[("ab", 40)])
    serve(40, 43, 0.9)

    _, skipped = assert_as_with_all_days(play, monkeypatch)
    assert (skipped > 30) == (not is_first and not reused)
    assert skipped > 10


def test_a_later_experiment_that_waited_for_months_skips_them(tmp_path, monkeypatch):
    play = Play(tmp_path)
    play.traffic(0, 5, 40)
    play.edit(day=5, key="second", states=[("offline", 5), ("ab", 65)], prompt="p2")
    play.traffic(5, 65, 120, split(0))
    play.traffic(65, 68, 200)

    assert assert_as_with_all_days(play, monkeypatch)[1] > 40


@pytest.mark.parametrize(
    ("share", "later_share", "is_skipped"),
    [(1, 1, True), (0.5, 0.5, True), (0, 0, True), (0.5, 1, False), (1, 0, False)],
)
def test_the_months_in_the_state_decision_are_skipped_unless_a_variation_stopped(
    tmp_path, monkeypatch, share, later_share, is_skipped
):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)])
    play.traffic(0, 4, 400, gain=0.3)
    play.traffic(4, 40, 400, split(share), gain=0.3)
    play.traffic(40, 60, 300, split(later_share), gain=-0.3)

    assert (assert_as_with_all_days(play, monkeypatch)[1] > 30) == is_skipped


@pytest.mark.parametrize("share", [0, 1])
@pytest.mark.parametrize("has_returned", [True, False])
def test_harm_from_a_variations_return_long_after_the_decision_stays_visible(
    tmp_path, monkeypatch, share, has_returned
):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)])
    play.traffic(0, 4, 400, gain=0.3)
    play.traffic(4, 16, 240, split(share), gain=0.3)
    play.traffic(16, 20, 400, split(0.5 if has_returned else share), gain=-0.5)
    play.traffic(20, 60, 80, split(share))

    result, skipped = assert_as_with_all_days(play, monkeypatch)
    assert (bool(result.harms), result.next_step == "make_default") == (has_returned, not has_returned)
    assert has_returned or skipped > 30


@pytest.mark.parametrize(("day", "had_it"), [(15, False), (25, True)])
def test_a_route_that_began_in_the_skipped_days_is_dated_by_its_calls(tmp_path, day, had_it):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)])
    play.traffic(0, 20, 100)
    for since in range(5, 20):
        play.expose(since, f"third {since}", "third")
    play.edit(routes={"third": {"modelRoute": "other"}})
    for since in range(20, 60):
        play.expose(since, f"third {since}", "third", modelRoute="other")
        play.traffic(since, since + 1, 8)
    play.work()

    def ask(reader, experiment):
        assert experiment.covered.until < to_microseconds(at(15))
        return selection.had_current_route(reader, experiment, "third", to_microseconds(at(day)))

    assert read_experiment(play.root, "route", ask) == had_it


def test_a_late_correction_of_a_test_that_was_left_in_decision_counts(tmp_path, monkeypatch):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)], **LONG_WINDOW)
    play.traffic(0, 4, 100)
    play.call(3.9, "corrected", "control", eventId="task")
    play.traffic(4, 80, 160, split(1))
    before = row(read(play)[0], "cost").control_value
    play.send("outcomes", 20, "corrected", "control", event="done", eventId="task", cost=90, **{"evidence.version": 1})

    result, skipped = assert_as_with_all_days(play, monkeypatch)
    assert row(result, "cost").control_value > before + 1
    assert skipped > 20


@pytest.mark.parametrize("automatic", ["canary", "ab"])
def test_a_plan_that_starts_by_itself_knows_of_any_earlier_exposure(tmp_path, automatic):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, f"canary: 5%, test: 14d, automatic: [{automatic}]")
        release.expose([1], "candidate")
        for _ in range(10):
            release.serve(hours=6 * 24, users=3)

        result = release.readout()
        assert not result.release.next_stage.is_automatic
        assert ("have had candidate before" in result.release.next_stage.because) == (automatic == "canary")


@pytest.mark.parametrize(
    ("milder_day", "low_value", "findings", "is_held", "is_skipped"),
    [
        (10, 0.1, {}, True, False),
        (50, 0.1, {}, True, False),
        (None, 0.1, {}, False, False),
        (10, 0.1, {"unsafe": "value"}, False, True),
        (10, None, {}, False, True),
    ],
)
def test_a_milder_event_long_before_or_after_the_test_puts_low_values_in_doubt(
    tmp_path, *, milder_day, low_value, findings, is_held, is_skipped
):
    play = Play(tmp_path, states=[("ab", 30), ("decision", 34)], findings=findings)

    def review(day, unit, variation, **fields):
        play.send("guardrails", day + MINUTE, unit, variation, event="review", guardrail="unsafe", **fields)

    play.traffic(0, 30, 30, split(0))
    for day, unit, variation in play.units(30, 34, 400):
        play.call(day, unit, variation, 0.9 if variation == "candidate" else 0.6)
        if low_value and variation == "candidate" and play.count % 4 == 0:
            review(day, unit, variation, severity="severe", value=low_value)
    play.traffic(34, 70, 72, gain=0.3)
    if milder_day:
        play.call(milder_day, "reviewed", "control")
        review(milder_day, "reviewed", "control", severity="warning", value=0.1)

    result, days = read(play)
    assert (bool(result.questions), result.next_step == "make_default") == (is_held, not is_held)
    assert (len(days) < 60) == is_skipped
