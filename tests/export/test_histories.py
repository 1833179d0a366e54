"""Tables that are kept up to date through any history equal a new export, the views and the readout."""
# ruff: noqa: S311, S608 - made-up events, and our own queries

import os
import random
import shutil

import pytest

from contracts.durations import DAY
from contracts.wire.markers import DELETED_MARKER, MOVED_MARKER, SEQUENCE_MARKER, VERSION_MARKER
from contracts.wire.positions import PositionSet
from export import export
from export.destination.cache_file import CACHE_FOLDER
from export.hours import backlog
from export.index import lake_index, recent_subjects, shards
from export.specs import EVENTS, FACTS
from sinks.committing.commit import recover_partition
from sinks.committing.lineage import newest_manifests
from sinks.maintenance.generations import GenerationChange, NextGeneration
from sinks.replay_ledger import ReplayLedger
from sinks.sql_text import quote_identifier
from sinks.views import connect
from tests.support.exported_tables import (
    REQUEST_ROWS,
    Exported,
    connect_to_tables,
    expire,
    forget,
    new_id,
    requests_of_kernel,
)
from tests.support.pipeline.lab import TOPICS, new_partition
from tests.support.readout.ramp import nearly
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, metric

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.timeout(900)]

SEEDS = range(int(os.environ.get("HYPOTHESIS_EXAMPLES", "20")) // 10)
EVENT_ROWS = f"SELECT ({', '.join(map(quote_identifier, EVENTS.schema.names))})::TEXT FROM events_once ORDER BY 1"
FACT_ROWS = f"SELECT ({', '.join(map(quote_identifier, FACTS.schema.names))})::TEXT FROM facts ORDER BY 1"
PROBLEMS = 'SELECT problem, unit_id, generation, topic, "offset" FROM {} ORDER BY ALL'
PROBLEMS_OF_LAKE = """(
    SELECT reason AS problem, * FROM refused WHERE reason <> 'rerouted'
    UNION ALL BY NAME SELECT reason AS problem, * FROM unjoined WHERE reason <> 'duplicate'
    UNION ALL BY NAME SELECT 'variation_mismatch' AS problem, * FROM events WHERE mismatched
)"""
SPEND = "SELECT sum(values['estimatedCost']) FROM events_once"
DAILY_TABLES = ("events_once", "requests", "model_calls", "facts", "record_problems")
OTHER_ROWS = (
    "SELECT requests::TEXT FROM requests ORDER BY 1",
    "SELECT model_calls::TEXT FROM model_calls ORDER BY 1",
    FACT_ROWS,
    "SELECT record_problems::TEXT FROM record_problems ORDER BY 1",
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
        self.requests = []
        self.experiments = 1

    def traffic(self):
        play, chance = self.play, self.chance
        for day, unit, variation in play.units(play.now, play.now + chance.uniform(0.1, 1.6), 6):
            attributes = {"plan": chance.choice("ab"), "unlisted": "x", "friend": chance.choice([*self.users, "none"])}
            self.users[f"user_{unit}"] = variation
            play.call(day, f"user_{unit}", variation, ran=chance.choice([{}, {"attributes": attributes}]))
            self._pay(day + 2 * MINUTE, f"user_{unit}")

    def attempts(self):
        """Publish requests that begin just before a full hour. Some go on for hours, and some are older requests."""
        play, chance = self.play, self.chance
        for _ in range(8):
            number = len(self.requests)
            unit = chance.choice([*self.users][-3:])
            key = chance.choice([{"userRequestId": f"request {number}"}, {"traceId": f"trace {number}"}, {}])
            unit, key = chance.choice([(unit, key), (unit, key), *self.requests[-9:][:1]])
            self.requests.append((unit, key))

            day = (chance.randrange(max(int(play.now * 24) - 5, 1), int(play.now * 24) + 2) * 3600 - 2) / 86400
            for attempt in range(chance.randint(1, 3)):
                day += chance.choice([0, 3, 40, 5000]) / 86400 + chance.uniform(0.1, 0.9) / 86400
                name = f"call {number} {attempt}"
                play.expose(day, unit, self.users[unit], eventId=name, failed=chance.random() < 0.3, **key)
                identity = chance.choice([{"eventId": f"{name}.call"}, {"eventId": f"{name}#ai_model_call"}, {}])
                identity |= chance.choice([key, {}, {"evidence.calls": [{"estimatedCost": 1}, {"model": "mini"}]}])
                cost = {"event": "ai_model_call", "latencyMs": 2500, "estimatedCost": chance.randrange(100), **identity}
                self.payments.append((day + chance.choice([2.5, 3000, 9000]) / 86400, unit, self.users[unit], cost))
                play.send("outcomes", *self.payments[-1][:3], **cost)

    def long_job(self):
        """Publish the next calls of two jobs that keep their request ID and their trace."""
        play, chance, unit = self.play, self.chance, next(iter(self.users))
        for key in chance.choices(["userRequestId", "traceId"], k=6):
            day = max(play.now + chance.uniform(-0.2, 0.05), 0)
            name = f"job {len(self.payments)}"
            play.expose(day, unit, self.users[unit], eventId=name, failed=chance.random() < 0.5, **{key: "long"})
            identity = chance.choice([{"eventId": f"{name}.call"}, {key: "long"}, {}])
            cost = {"event": "ai_model_call", "latencyMs": 2500, "estimatedCost": chance.randrange(100), **identity}
            self.payments.append((day + chance.choice([2.5, 3000, 12000]) / 86400, unit, self.users[unit], cost))
            play.send("outcomes", *self.payments[-1][:3], **cost)

    def faults(self):
        play, unit = self.play, self.chance.choice([*self.users])
        other = "control" if self.users[unit] == "candidate" else "candidate"
        play.expose(play.now, unit, self.users[unit])
        for name, variation in ((unit, "misspelt"), (unit, other), ("stranger", "control")):
            play.send("outcomes", play.now + MINUTE, name, variation, event="done", solved=True)

    def dismissal(self):
        letters = self.play.ask('SELECT generation, topic, partition, "offset" FROM refused ORDER BY ALL')
        ledger = ReplayLedger(self.play.storage, new_id())
        ledger.read_sent()
        ledger.dismiss(PositionSet(letters[:1]), 1)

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
        kinds += ["traffic", "traffic", "attempts", "long_job", "long_job", "copies", "corrections"]
        for kind in ["traffic", "faults", *self.chance.sample(kinds, len(kinds))]:
            getattr(self, kind)()
            self.play.work(close=self.chance.random() < 0.6)
            yield kind


def assert_equal_to_views(kept, step):
    play = kept.play
    with connect_to_tables(kept.folder, kept.format, DAILY_TABLES) as tables, connect(play.root) as lake:
        for query in (EVENT_ROWS, FACT_ROWS):
            listed = sorted(row.replace("unlisted=x, ", "") for (row,) in lake.sql(query).fetchall())
            assert sorted(row for (row,) in tables.sql(query).fetchall()) == listed, step
        problems = tables.sql(PROBLEMS.format("record_problems")).fetchall()
        assert problems == lake.sql(PROBLEMS.format(PROBLEMS_OF_LAKE)).fetchall(), step
        assert tables.sql(REQUEST_ROWS).fetchall() == requests_of_kernel(play), step
        assert tables.sql("SELECT sum(cost) FROM model_calls").fetchall() == lake.sql(SPEND).fetchall(), step
        assert tables.sql("SELECT count(*) FROM events_once WHERE dt <> event_time::DATE").fetchall() == [(0,)]


def spans_days(play):
    """Return whether the lake has so many days that a round may not have compared all of them."""
    [(days,)] = play.ask("SELECT max(event_time::DATE) - min(event_time::DATE) FROM events_once")
    return days > shards.NEAR_DAYS


@pytest.mark.parametrize(
    ("has_time", "large_day"), [(True, 0), (False, 0), (False, 60)], ids=["with time", "without time", "both layouts"]
)
@pytest.mark.parametrize("seed", SEEDS)
def test_daily_tables_equal_the_views_at_both_speeds(tmp_path, seed, has_time, monkeypatch):
    """Rounds and sweeps take turns, with restarts and deleted caches. In a young lake, a round suffices."""
    if not has_time:
        monkeypatch.setattr(export, "PUBLISH_AFTER", 0)
    monkeypatch.setattr(recent_subjects, "KEYS_PER_RUN", 100)
    monkeypatch.setattr(lake_index, "SWEEP_INTERVAL", 0)
    monkeypatch.setattr(lake_index, "SWEEP_PAUSE_FACTOR", 0)
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 40)
    monkeypatch.setattr("export.rows.shares.RECORDS_PER_SHARE", 25)
    monkeypatch.setattr(shards, "RECORDS_PER_COMPARISON", 50)
    history = History(tmp_path / "lake", seed)
    kept = Exported(history.play, tmp_path / "kept", ("parquet", "delta")[seed % 2])
    for number, step in enumerate(history.steps()):
        if number % 7 == 6:
            shutil.rmtree(kept.folder / CACHE_FOLDER)
        if number % 7 in {3, 6}:
            kept = kept.anew()

        kept.round()
        if kept.sweep():
            assert spans_days(history.play)
            kept.round()
        assert_equal_to_views(kept, step)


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
