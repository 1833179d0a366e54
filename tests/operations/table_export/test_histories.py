"""Tables that are kept up to date through any history equal a new export, the views and the readout."""
# ruff: noqa: S311, S608 - made-up events, and our own queries

import os
import random

import pytest

from contracts.durations import DAY
from contracts.wire.markers import DELETED_MARKER, MOVED_MARKER, SEQUENCE_MARKER, VERSION_MARKER
from operations.table_export import event_digests, events
from operations.table_export.specs import EVENTS
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import newest_manifests
from sinks.maintenance.generations import GenerationChange, NextGeneration
from sinks.sql_text import quote_identifier
from tests.support.exported_tables import Exported, expire, forget, new_id
from tests.support.pipeline.lab import TOPICS, new_partition
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, metric

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

SEEDS = range(int(os.environ.get("HYPOTHESIS_EXAMPLES", "20")) // 10)
EVENT_ROWS = f"SELECT ({', '.join(map(quote_identifier, EVENTS.schema.names))})::TEXT FROM events_once ORDER BY 1"
OTHER_ROWS = (
    "SELECT units::TEXT FROM units ORDER BY 1",
    "SELECT * REPLACE (entered_at::TEXT AS entered_at) FROM unit_metrics ORDER BY experiment_key, metric, unit_id",
    "SELECT experiment_key, name, state, units, value, low, verdict FROM results ORDER BY ALL",
)
METRICS = {
    "solved": SOLVED,
    "cost": COST | {"aggregate": "sum", "window": "6h"},
    "paid": metric("amount", "mean", "sum", "increase", "12h", event="paid", missing=0),
}


class History:
    """Random things that happen to a lake. Each method is one of them."""

    def __init__(self, root, seed):
        self.chance = random.Random(seed)
        self.play = Play(root, metrics=METRICS, attributes=["plan", "friend"], factWindow="6h")
        self.users = {}
        self.payments = []
        self.experiments = 1

    def traffic(self):
        play, chance = self.play, self.chance
        for day, unit, variation in play.units(play.now, play.now + chance.uniform(0.1, 0.8), 6):
            attributes = {"plan": chance.choice("ab"), "unlisted": "x", "friend": chance.choice([*self.users, "none"])}
            self.users[f"user_{unit}"] = variation
            play.call(day, f"user_{unit}", variation, ran=chance.choice([{}, {"attributes": attributes}]))
            self._pay(day + 2 * MINUTE, f"user_{unit}")

    def late_records(self):
        for unit in self.chance.sample([*self.users], 2):
            self._pay(self.chance.uniform(0, self.play.now), unit)

    def copies(self):
        for day, unit, variation, fields in self.chance.sample(self.payments, 3):
            self.play.send("outcomes", self.chance.choice([day, self.play.now, day / 2]), unit, variation, **fields)

    def corrections(self):
        for day, unit, variation, fields in self.chance.sample(self.payments, 3):
            changes = {"amount": self.chance.randrange(100), VERSION_MARKER: self.chance.randint(1, 3)}
            changes |= self.chance.choice([{}, {}, {MOVED_MARKER: True}, {"attributes": {"plan": "corrected"}}])
            self.play.send("outcomes", self.chance.choice([day, self.play.now]), unit, variation, **fields | changes)

    def changed_rows(self):
        """Insert database rows, move them to other units, and delete them."""
        for _ in range(3):
            markers = {VERSION_MARKER: round(self.play.now * DAY), SEQUENCE_MARKER: len(self.play.lab.logs["outcomes"])}
            markers |= self.chance.choice([{}, {}, {DELETED_MARKER: True}])
            row = {"event": "paid", "eventId": f"row {self.chance.randrange(2)}", "amount": 7, **markers}
            self.play.send(
                "outcomes", self.chance.uniform(0, self.play.now), self.chance.choice([*self.users]), None, **row
            )

    def forgetting(self):
        forget(self.play, self.chance.choice([*self.users]), keep_facts=self.chance.random() < 0.5)

    def retention(self):
        expire(self.play, events=DAY + DAY // 2, facts=self.chance.choice([None, 2 * DAY]))

    def compaction(self):
        self.play.lab.compactor(self.play.storage).compact(recover_partition(self.play.storage, 0))

    def edit(self):
        window = self.chance.choice(["2h", "12h", "2d"])
        self.play.edit(metrics=METRICS | {"paid": METRICS["paid"] | {"window": window}})

    def next_experiment(self):
        self.experiments += 1
        self.play.edit(key=f"test {self.experiments}", states=[("ab", self.play.now)], prompt=f"p{self.experiments}")
        self.traffic()

    def change_of_topics(self):
        play = self.play
        change = GenerationChange(play.storage, play.lab.clock, new_id(), allowed_lateness=0)
        change.start(change.seal(newest_manifests(play.storage), 1), NextGeneration([new_partition().topics]))
        play.lab.logs = {topic: [] for topic in TOPICS}

    def _pay(self, day, unit):
        identity = self.chance.choice([{}, {"eventId": f"order {len(self.payments)}"}, {"event_id": 7}])
        variation = self.chance.choice([self.users[unit], self.users[unit], None])
        self.payments.append(
            (day, unit, variation, {"event": "paid", "amount": self.chance.randrange(100), **identity})
        )
        self.play.send("outcomes", day, unit, variation, **self.payments[-1][-1])

    def steps(self):
        """Yield the name of each step after it has happened. Every kind happens, in a random order."""
        kinds = [name for name in vars(History) if not name.startswith("_") and name != "steps"]
        kinds += ["traffic", "copies", "corrections"]
        for kind in ["traffic", *self.chance.sample(kinds, len(kinds))]:
            getattr(self, kind)()
            self.play.work(close=self.chance.random() < 0.6)
            yield kind


@pytest.mark.parametrize("seed", SEEDS)
def test_events_equal_the_view_after_each_step(tmp_path, seed, monkeypatch):
    monkeypatch.setattr(events, "RECORDS_PER_QUERY", 40)
    monkeypatch.setattr(event_digests, "ENTRIES_PER_PASS", 50)
    history = History(tmp_path / "lake", seed)
    kept = Exported(history.play, tmp_path / "kept", ("parquet", "delta")[seed % 2])
    for number, step in enumerate(history.steps()):
        if number:
            assert kept.export.update_events()
        else:
            kept.run()
        assert kept.ask(EVENT_ROWS) == history.play.ask(EVENT_ROWS), step
        assert kept.ask("SELECT count(*) FROM events_once WHERE dt <> event_time::DATE") == [(0,)]


@pytest.mark.parametrize("seed", SEEDS)
def test_kept_tables_equal_a_new_export(tmp_path, seed):
    history = History(tmp_path / "lake", 100 + seed)
    kept = Exported(history.play, tmp_path / "kept", ("delta", "parquet")[seed % 2])
    for number, step in enumerate(history.steps()):
        if number % 4 == 0:
            kept = kept.anew()
        kept.run()
        assert not kept.result.problems
        if number % 5 == 4:
            new = kept.anew(tmp_path / f"new {number}")
            new.run()
            for query in (EVENT_ROWS, *OTHER_ROWS):
                assert kept.ask(query) == nearly(new.ask(query)), step

    units = (
        "SELECT experiment_key, state, unit_id, variation, entered_at::TEXT, requests, attributes FROM {} ORDER BY ALL"
    )
    assert kept.ask(units.format("units")) == history.play.ask(units.format("comparison_route"))
