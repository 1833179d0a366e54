"""A readout reads the days of its experiment. Skipping the other files changes no result."""

import random
from datetime import UTC, datetime

import msgspec
import pyarrow.parquet as pq
import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from operations.results.export import ExportDestination, FlagExport
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observe.lake import observe
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer, RetentionPolicy
from tests.support.readout.releases import COST, SOLVED, Play, at, metric, split
from unit_metrics.history import selection
from unit_metrics.tasks.reader import LakePart

pytestmark = pytest.mark.slow


def weekly_releases(root, weeks, seed):
    """Play releases with returning users, late edits, restarts, late and replayed records, and flagless events."""
    draw = random.Random(seed)  # noqa: S311
    windows = [{"window": "1h"}, {"window": "28d", "minimumWindow": "1d"}, {"window": "3d"}][seed % 3]
    paid = metric("amount", "mean", "sum", "increase", "2d", event="paid")
    play = Play(root, metrics={"solved": SOLVED, "cost": COST | windows, "paid": paid}, factWindow="1d", key="week0")

    for start in range(0, 7 * weeks, 7):
        states = [("ab", start - draw.choice([0, 2]))] if draw.random() < 0.7 else []
        if start:
            play.edit(key=f"week{start // 7}", states=states)
        for since, until in ((start, start + 3), (start + 3, start + 7)):
            for day, _, variation in play.units(since, until, 20):
                user = f"{variation}{draw.randrange(25)}"
                play.call(day, user, variation)
                play.send("outcomes", day + 0.01, user, None, event="paid", amount=draw.randrange(9))
            if since == start and draw.random() < 0.3:
                play.edit(prompt=f"p{start}")

        late = draw.uniform(0, start + 5)
        for _ in range(2):
            play.expose(late, f"late{start}", "control", eventId=f"late{start}")
            play.work()
    return play


def result_of(play, key):
    """Return a readout's JSON, without the times of other experiments, which may come from their flag files."""
    result = readout(observe(play.root, "route", at(play.now), experiment=key))
    decoder = msgspec.json.Decoder(float_hook=lambda text: round(float(text), 6))
    return decoder.decode(msgspec.json.encode(result)) | {"experiments": [row.key for row in result.experiments]}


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


@pytest.mark.parametrize("seed", range(3))
def test_skipping_files_changes_no_result(tmp_path, monkeypatch, opened, seed):
    play = weekly_releases(tmp_path, 6, seed)
    past = result_of(play, "week2")
    current = result_of(play, None)
    selected = len(opened)

    monkeypatch.setattr(selection, "FIRST_MARGIN", 1_000 * DAY)
    assert result_of(play, "week2") == past
    assert result_of(play, None) == current
    assert len(opened) > selected

    units = "SELECT experiment_key, unit_id, window_start, round(cost, 9), paid FROM units_route {} ORDER BY ALL"
    units = units.replace("window_start", "epoch_us(window_start)")
    of_week = [row for row in play.ask(units.format("")) if row[0] == "week2"]
    assert play.ask(units.format("WHERE experiment_key = 'week2'")) == of_week != []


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


def test_a_repeated_export_equals_a_first_export(tmp_path):
    def export(folder):
        destination = ExportDestination(str(tmp_path / folder), str(play.root))
        written = FlagExport(str(play.root), "route", destination, "daily").run(datetime.now(UTC)).written
        return written, pq.read_table(tmp_path / folder / "route/calls").to_pylist()

    play = Play(tmp_path / "lake")
    play.expose(2, "slow", "control", eventId="call")
    play.traffic(0, 10, 40)
    play.work()
    export("repeated")

    play.send("outcomes", 10, "slow", "control", event="done", solved=True, eventId="call")
    play.traffic(10, 11, 4)
    play.work()
    written, calls = export("repeated")
    assert written[1:-1] == [f"calls/{at(day).date()}.parquet" for day in (2, 10)]
    assert calls == export("first")[1]
