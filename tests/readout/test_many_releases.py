"""A readout reads the days of its experiment. Skipping the other files changes no result."""

import random
import re

import msgspec
import pytest

from contracts.durations import DAY, HOUR
from contracts.times import to_microseconds
from contracts.wire.partitioners import murmur2_partition
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observe.lake import observe, observe_snapshot
from signals.store import SignalStore
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.snapshot import list_snapshot
from sinks.time_selection import TimeSelection
from tests.support.lake.released import Release
from tests.support.readout.releases import COST, SOLVED, Play, at, metric, split
from tests.support.signals.example import SIGNAL
from unit_metrics.experiments import selection
from unit_metrics.kernel.spans import ALL_TIME
from unit_metrics.tasks.reader import LakePart
from unit_metrics.views import read_experiment

pytestmark = pytest.mark.slow

USERS = {
    group: [user for user in (f"{group}{number}" for number in range(60)) if murmur2_partition([user], 2)[0] == 0]
    for group in ("control", "candidate", "late")
}
"""Users of partition 0."""


def new_play(root, release, **fields):
    """Start a lake, or continue partition 0 of a release's lake, whose experiment has ended by day 2."""
    if release is None:
        return Play(root, **fields)
    manifest = Release(release, root).take_over(0)
    play = Play(root, day=2, **fields)
    play.lab.partitions = 2
    play.lab.logs = {topic: [None] * offset for topic, offset in manifest.next_offsets.items()}
    return play


def weekly_releases(root, release, window, fact_window):
    """Play releases with returning users, late edits, restarts, late and replayed records, and flagless events."""
    draw = random.Random(1)  # noqa: S311
    paid = metric("amount", "mean", "sum", "increase", "2d", event="paid")
    metrics = {"solved": SOLVED, "cost": COST | window, "paid": paid}
    play = new_play(root, release, metrics=metrics, factWindow=fact_window, key="week0", states=[("ab", 2)])

    # The days from a week's first call to the time of its flag file, and to its state `ab` if it has states.
    for week, (written, ab) in enumerate([(0, 0), (0, 2), (-5, None), (0, 0), (0, -2), (5, None)]):
        start = 2 + 7 * week
        if week:
            play.edit(day=start + written, key=f"week{week}", states=[] if ab is None else [("ab", start + ab)])
        for since, until in ((start, start + 3), (start + 3, start + 7)):
            for day, _, variation in play.units(since, until, 20):
                user = draw.choice(USERS[variation])
                play.call(day, user, variation)
                if week < 5:
                    play.send("outcomes", day + 3.9, user, variation, event="done", cost=2)
                play.send("outcomes", day + 0.01, user, None, event="paid", amount=draw.randrange(9))
            if since == start and week == 3:  # a restart
                play.edit(prompt=f"p{start}")

        # A call of the week before last arrives now, and is then replayed.
        for _ in range(2):
            play.expose(max(start - 10, 2), USERS["late"][week], "control", eventId=f"late{start}")
            play.work()
    return play


def irregular_releases(root, seed):
    """Play three tests of the variation `candidate`, with pauses, early and late deploys, rollbacks and severe issues.

    The candidates are drawn from three routes, so a route may return. The service may also run an unplanned model.
    """
    draw = random.Random(seed)  # noqa: S311
    routes = [{"modelRoute": model, "promptVersion": "p1"} for model in ("gpt-4.1", "gpt-5", "o3")]
    deployed = routes[0]
    play = Play(root, routes={"candidate": deployed}, key="test0", states=[("ab", 0), ("decision", 6)])
    store = SignalStore(play.storage)

    def serve(days, share, per_day=24):
        nonlocal today
        for day, unit, variation in play.units(today, today + days, days * per_day, split(share)):
            play.call(day, unit, variation, ran=deployed if variation == "candidate" else None)
        if days and share and draw.random() < 0.3:
            time = to_microseconds(at(today + days / 2))
            issue = SIGNAL.model_copy(
                update={"id": f"{time:x}"[::-1], "flag_key": "route", "kind": "severe_issue", "time": time}
            )
            store.add(issue)
            store.end(issue.model_copy(update={"ended": time + HOUR}))
        today += days

    today = 0
    serve(6, 0.5)
    for key in ("test1", "test2"):
        serve(draw.choice([0, 4, 10]), 0, per_day=draw.choice([0, 4, 4]))

        planned = draw.choice(routes)
        deploy = draw.choice(["early", "on time", "late", "late", "wrong"])
        if deploy == "early":
            deployed = planned
            serve(2, 0.5)
        play.edit(day=today, key=key, routes={"candidate": planned}, states=[("ab", today), ("decision", today + 9)])
        if deploy == "wrong":
            deployed = {"modelRoute": "unplanned"}
        elif deploy != "late":
            deployed = planned
        serve(3, 0.5)

        deployed = planned
        serve(1, 0.5)
        serve(5, draw.choice([0, 0.5, 0.5]))
    play.work()
    return play


def read_results(play, keys):
    """Return the JSON of each experiment's readout, and the number of files that it has selected."""

    def read(reader, experiment):
        result = readout(observe_snapshot(reader, experiment, at(play.now)).release)
        decoder = msgspec.json.Decoder(float_hook=lambda text: round(float(text), 6))
        # The times of other experiments may come from their flag files.
        others = {"experiments": [row.key for row in result.experiments]}
        text = msgspec.json.encode(result).decode()
        if experiment.span.until != ALL_TIME.until:  # a past experiment describes the traffic at its close
            text = re.sub(r'"last_seen":"[^"]+"', '"last_seen":""', text).replace(" in which both variations ran", "")
        return decoder.decode(text) | others, len(reader.whole.snapshot.files)

    return zip(*(read_experiment(play.root, "route", read, experiment=key) for key in keys), strict=True)


@pytest.fixture
def opened(monkeypatch):
    """Collect the table files that tasks were given."""
    names = set()
    open_part = LakePart.open

    def record(part, *arguments):
        names.update(file.name for file in part.snapshot.files)
        return open_part(part, *arguments)

    monkeypatch.setattr(LakePart, "open", record)
    return names


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("release", "window", "fact_window", "past"),
    [
        (None, {"window": "28d", "minimumWindow": "4d"}, "3d", "week3"),
        ("0.7.0", {"window": "1h"}, "1h", "week1"),
        ("0.0.1", {"window": "3d"}, "1d", "route_test"),
    ],
)
def test_skipping_files_changes_no_result(tmp_path, monkeypatch, release, window, fact_window, past):  # noqa: PLR0917
    play = weekly_releases(tmp_path / "lake", release, window, fact_window)
    results, selected = read_results(play, [past, None])

    monkeypatch.setattr(selection, "FIRST_MARGIN", 1_000 * DAY)
    expected, all_files = read_results(play, [past, None])
    assert results == expected
    assert max(selected) < min(all_files)

    units = "SELECT experiment_key, unit_id, window_start, round(cost, 9), paid FROM units_route {} ORDER BY ALL"
    units = units.replace("window_start", "epoch_us(window_start)")
    of_week = [row for row in play.ask(units.format("")) if row[0] == past]
    assert play.ask(units.format(f"WHERE experiment_key = '{past}'")) == of_week != []


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, 14, 16])
def test_pauses_and_deploys_at_other_times_need_no_skipped_day(tmp_path, monkeypatch, seed):
    play = irregular_releases(tmp_path, seed)
    results, selected = read_results(play, ["test1", None])

    monkeypatch.setattr(selection, "FIRST_MARGIN", 1_000 * DAY)
    expected, all_files = read_results(play, ["test1", None])
    assert results == expected
    assert sum(selected) < sum(all_files)


@pytest.mark.nightly
def test_a_late_deploy_after_a_pause_does_not_count_the_last_candidate_for_the_new_one(tmp_path):
    play = Play(tmp_path, states=[("ab", 0), ("decision", 4)])
    play.traffic(0, 4, 40, gain=-0.2)
    play.traffic(4, 14, 20, split(0))
    play.edit(day=14, key="second", states=[("ab", 14)], prompt="p2")
    for day, unit, variation in play.units(14, 17, 600):
        play.call(day, unit, variation, 0.6 if variation == "control" else 0.3, ran={"promptVersion": "p1"})
    assert "a replaced route or assignment unit still runs" in " ".join(play.read(close=False).notes)
    play.traffic(17.01, 20, 1_500, gain=0.2)

    result = play.read()
    assert sum(result.units.values()) == pytest.approx(1_500, abs=5)
    assert result.proposal == "expand"


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("prompt", "written", "next_step"), [("p2", 5, None), ("p2", 35, None), ("p1", 35, None), ("p1", 5, "pause")]
)
def test_a_new_flag_file_is_paused_only_for_recent_traffic_of_its_route(tmp_path, prompt, written, next_step):
    play = Play(tmp_path)
    play.traffic(0, 5, 40)
    play.expose(5, "fell back", "candidate", modelRoute="small", fallbackUsed=True)
    play.edit(day=written, states=[("offline", written)], prompt=prompt)
    play.now = written
    assert play.read().next_step == next_step


@pytest.mark.nightly
@pytest.mark.parametrize("is_finished", [False, True])
def test_an_older_flag_opens_no_more_files(tmp_path, opened, is_finished):
    play = Play(tmp_path, states=[("ab", 0), ("cleanup", 6)])
    counts = []
    for start in (0, 30, 60):
        play.traffic(start, start + 25, 100)
        if not is_finished:
            play.edit(key=f"from{start}", states=[("ab", start + 25)])
        play.traffic(start + 25, start + 30, 20)

        opened.clear()
        play.read()
        counts.append(len(opened))
    assert 0 < counts[-1] <= counts[0] < 40


def test_an_outcome_of_an_earlier_experiment_has_its_exposure(tmp_path):
    play = Play(tmp_path)
    play.expose(1, "slow", "control")
    play.traffic(1, 20, 80)
    play.edit(key="second", states=[("ab", 20)])
    for unit in ("slow", "never exposed"):
        play.send("outcomes", 21, unit, "control", event="done", solved=True)
    play.traffic(20, 25, 20)
    play.work()
    assert observe(tmp_path, "route", at(25)).losses.unexposed == {"control": 1}


@pytest.mark.nightly
def test_a_past_test_survives_its_variation_and_is_unknown_without_its_events(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": "2d"}, "cost": COST}, factWindow="1h")
    play.traffic(0, 10, 1_200, gain=0.3)
    play.traffic(10, 14, 200, split(1))
    shares = {"candidate": 0.5, "third": 0.5}
    play.edit(key="second", states=[("ab", 14)], control="candidate", allocation=shares, routes={"control": None})
    play.traffic(14, 20, 100, shares)
    assert play.read(experiment="first").next_step == "make_default"

    for policy in (RetentionPolicy(events=8 * DAY), RetentionPolicy(events=8 * DAY, facts=8 * DAY)):
        retention = RetentionEnforcer(play.storage, policy, clock=lambda: to_microseconds(at(22)), new_id=lambda: "ab")
        retention.expire(recover_partition(play.storage, 0))
        result = readout(observe(tmp_path, "route", at(22), experiment="first"))
        assert result.next_step is None
        assert "unknown" in explanation.summary(result)


def test_an_event_is_found_although_its_window_began_days_earlier(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": "3d"}, "cost": COST})
    play.expose(0, "slow", "control")
    play.call(2.5, "slow", "control")
    play.call(9, "later", "control")
    play.work()

    time = to_microseconds(at(2.5))
    selected = list_snapshot(play.storage, "route").during(TimeSelection([(time, time + 1)]))
    assert {file.table for file in selected.files} == {"events", "facts"}
