"""A repeated readout, which uses the store, equals a fresh readout."""

import json
import random
import shutil
import stat
from contextlib import suppress

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from msgspec import to_builtins

from contracts.durations import DAY
from contracts.errors import DamagedFile
from contracts.times import to_microseconds
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from readout.observe.lake import observe, observe_snapshot
from sinks.committing.lineage import manifest_name, newest_manifests
from sinks.folders import Folder
from sinks.maintenance.forgetting import UnitRemover
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.snapshot import list_snapshot
from tests.support.readout.ramp import METRICS, nearly
from tests.support.readout.releases import MINUTE, Play, at, metric
from tests.support.readout.slicing import PicklingEngine
from unit_metrics.cache.changed_units import ChangedUnits
from unit_metrics.cache.store import ReadoutStore
from unit_metrics.cache.store_directory import STORE_VARIABLE, StoreDirectory, list_files, size_of
from unit_metrics.cohorts.unit_sets import EntrySet
from unit_metrics.entries.computing import EntryComputer
from unit_metrics.entries.packed_columns import unpack
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.rows.row_reader import RowReader
from unit_metrics.tasks.limits import DiskBudget
from unit_metrics.views import read_experiment

pytestmark = pytest.mark.slow

LATER_VISITS = metric("cost", "mean", "each", "decrease", "30h", minimumWindow="1h")
RATING = metric("stars", "mean", "mean", "increase", "1d", event="rated")
OWN_METRICS = {name: METRICS[name] for name in ("solved", "cost", "latency")} | {"later": LATER_VISITS, "stars": RATING}


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Give this process a store, as a command does for its children."""
    directory = StoreDirectory(str(tmp_path / "lake"), None)
    monkeypatch.setenv(STORE_VARIABLE, str(directory.open()))
    yield directory
    directory.close()


@pytest.fixture(autouse=True)
def lasting_segments(monkeypatch):
    """Let a close keep small segments, as it keeps large ones, so that they have events which are in tables too."""
    monkeypatch.setattr("pipeline.write.segment_plans._MIN_SORTED_ROWS", 20)
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 100)


def stored_files(directory):
    return sorted(file.path for file in list_files(directory.open()))


def read(play, *, is_repeated, with_ids=False):
    """Return the statistics of a readout, and the entries of each variation and scope."""

    def describe(reader, experiment):
        observed, population = observe_snapshot(reader, experiment, at(play.now), with_ids=with_ids)
        return to_builtins(observed), sorted_entries(population.entries(population.candidates["candidate"]))

    return read_experiment(play.root, "route", describe, is_repeated=is_repeated)


def sorted_entries(entries):
    query = entries.layout.query
    rows = {}
    for block in (block for blocks in entries.slices for block in blocks):
        for variation in query.variations:
            for scope in (*query.scopes, *query.recounts):
                members = block.group(variation, scope).rows
                names = block.columns.keys() - {"scopes", "doubts"}
                columns = {name: as_list(unpack(block.columns[name], members)) for name in names}
                for values in zip(*columns.values(), strict=True):
                    entry = dict(zip(columns, values, strict=True))
                    rows[variation, scope, entry["unit"]] = json.dumps(entry, sort_keys=True, default=repr)
    return rows


def as_list(column):
    if hasattr(column, "decode"):
        return column.decode()
    if hasattr(column, "to_pylist"):  # the type of a list's numbers depends on the other lists
        return [[*map(float, value)] if isinstance(value, list) else value for value in column.to_pylist()]
    return column.tolist()


def assert_equals_fresh(play, **options):
    observed, entries = read(play, is_repeated=True, **options)
    fresh_observed, fresh_entries = read(play, is_repeated=False, **options)
    assert entries == fresh_entries
    assert observed == nearly(fresh_observed)
    return entries


def assert_units_are_independent(play):
    """Assert that each unit has the same entries when it is computed alone as in its chunk."""
    chunks = []
    compute = EntryComputer.__call__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EntryComputer, "__call__", lambda *given: chunks.append(given) or compute(*given))
        read(play, is_repeated=False, with_ids=True)

    for computer, calls, readings in chunks:
        alone = {}
        for unit in calls["unit"].unique():
            own_calls, own_readings = (rows.filter(pc.equal(rows["unit"], unit)) for rows in (calls, readings))
            alone |= by_unit_and_scope(computer(own_calls, own_readings))
        assert alone == by_unit_and_scope(computer(calls, readings)) != {}


def by_unit_and_scope(entries):
    rows = {}
    for entry in entries.to_pylist():
        scopes = entry.pop("scopes")
        described = json.dumps({name: value for name, value in entry.items() if value is not None}, default=repr)
        rows |= {(entry["unit"], bit): described for bit in range(scopes.bit_length()) if scopes >> bit & 1}
    return rows


def compact(play):
    play.lab.storage = play.storage
    play.lab.compact(play.lab.writer())


class Killed(BaseException):
    """Raised where a readout's process dies."""


class Rounds:
    """Things that happen between two readouts."""

    def __init__(self, root, directory, seed):
        self.play = Play(root, metrics=OWN_METRICS, attributes=["plan"], callEvent="done")
        self.play.lab.lateness = DAY // 4
        self.directory = directory
        self.chance = random.Random(seed)  # noqa: S311 - made-up events
        self.sent = []

    def call(self, day, user=None, **ran):
        chance = self.chance
        user = chance.randrange(120) if user is None else user
        unit, variation = f"u{user}", ("control", "candidate")[(user + (chance.random() < 0.02)) % 2]
        name = f"e{len(self.sent)}"
        ran |= {"eventId": name, "attributes": {"plan": "ab"[user % 3 % 2]}, "failed": chance.random() < 0.05}
        self.play.call(day, unit, variation, ran=ran, ms=chance.lognormvariate(0, 1), eventId=f"{name}.done")
        self.sent.append((day, unit, variation, name))

    def traffic(self, days, count=80):
        since = self.play.now
        for number in range(count):
            self.call(since + days * (number + 1) / count)

    def late_events(self):
        for _ in range(5):
            self.call(self.chance.uniform(0, self.play.now))

    def copies(self):
        """Send exact copies, and changed copies that are dated before and after their originals."""
        for topic in ("exposures", "outcomes"):
            self.play.lab.publish(topic, *self.chance.sample(self.play.lab.logs[topic], 3))
        for day, unit, variation, name in [*self.chance.sample(self.sent, 3), *self.sent[-3:]]:
            day_of_copy = day + self.chance.choice([0.5, 9]) * MINUTE
            self.play.send("outcomes", day_of_copy, unit, variation, event="done", eventId=f"{name}.done", cost=7)

    def corrections(self):
        for day, unit, variation, name in self.chance.sample(self.sent, 4):
            fields = {"eventId": f"{name}.done", "cost": 3, "solved": True, "evidence.version": len(self.sent)}
            self.play.send(
                "outcomes", self.chance.choice([day, self.play.now]), unit, variation, event="done", **fields
            )

    def flagless_events(self):
        requests = [{}, {}, {"userRequestId": "outside"}, {"attributes": {UNASSIGNED_ATTRIBUTE: "true"}}] * 2
        for (day, unit, _, _), request in zip(self.chance.sample(self.sent, 8), requests, strict=True):
            fields = {"event": "rated", "stars": self.chance.randrange(5), **request}
            self.play.send("outcomes", day + MINUTE, unit, None, **fields)

    def findings(self):
        for severity in ("severe", "warning"):
            day, unit, variation, _ = self.chance.choice(self.sent)
            fields = {"event": "check", "guardrail": "unsafe", "severity": severity, "value": 1}
            self.play.send("guardrails", day + MINUTE, unit, variation, **fields)

    def requests_with_a_pause(self):
        """Begin requests that go on after a pause. A later round gives their IDs to other units."""
        for user in range(4):
            for minutes in (0, 20):
                self.call(self.play.now + minutes * MINUTE, user, userRequestId=f"{user:016}")

    def reused_request_ids(self):
        for user in range(4, 24):
            self.call(self.play.now, user, userRequestId=f"{user % 4:016}")

    def faults_of_another_outcome(self, day=None):
        """Report faults on an outcome that ranks below the flag's call outcome."""
        for user in self.chance.sample(range(120), 30):
            self.call(self.chance.uniform(0, 0.2) if day is None else day, user)
            time, unit, variation, name = self.sent[-1]
            fields = {"eventId": f"{name}.call", "refused": True, "latencyMs": 9_000}
            self.play.send("outcomes", time, unit, variation, event="ai_model_call", **fields)

    def faults_of_the_call_outcome(self):
        """Report faults on the call outcome of a single unit."""
        self.play.call(self.play.now, "u0", "control", refused=False, latencyMs=100)

    def traces(self):
        """Send requests without an ID that have retries, pauses and steps."""
        for user in self.chance.sample(range(120), 10):
            day, trace = self.chance.uniform(0, self.play.now), f"t{len(self.sent)}"
            for _ in range(3):
                day += self.chance.choice([0.02, 0.3, 2]) * MINUTE
                self.call(day, user, traceId=trace)

    def bills(self):
        for user in self.chance.sample(range(120), 6):
            day, request = self.chance.uniform(0, self.play.now), {"userRequestId": f"r{len(self.sent)}"}
            unit, variation = f"u{user}", ("control", "candidate")[user % 2]
            self.play.call(day, unit, variation, ran=request, outputTokens=200, **request)
            tokens = self.chance.choice([50, 200])
            self.play.send("outcomes", day + MINUTE, unit, None, event="done", cost=2, outputTokens=tokens, **request)

    def equal_events(self):
        """Send events without an ID twice, with and without a timestamp."""
        for day, unit, variation, _ in (self.chance.choice(self.sent), self.sent[-1]):
            for fields in ({}, {}, {"timestamp": None}, {"timestamp": None}):
                self.play.send("outcomes", day, unit, variation, event="done", cost=2, **fields)
                self.play.date_last("outcomes", day)

    def only_control(self):
        since = self.play.now
        for number in range(20):
            self.call(since + number / 100, 2 * self.chance.randrange(60))

    def outage(self):
        since = self.play.now
        for number in range(240):
            day, user = since + number * MINUTE / 4, self.chance.randrange(120)
            if user % 2:
                self.call(day, user)
            else:
                self.play.expose(day, f"u{user}", "control", failed=True, attributes={"plan": "a"})

    def compaction(self):
        compact(self.play)

    def forget(self):
        lab = self.play.lab
        UnitRemover(self.play.storage, [self.chance.choice(self.sent)[1]], clock=lab.clock, new_id=lab.new_id).forget(0)

    def retention(self):
        now = to_microseconds(at(self.play.now))
        policy = RetentionPolicy(events=round((self.play.now - 1) * DAY))
        enforcer = RetentionEnforcer(self.play.storage, policy, clock=lambda: now, new_id=self.play.lab.new_id)
        enforcer.expire(self.play.lab.writer(self.play.storage).base)

    def edit(self):
        cost = OWN_METRICS["cost"] | {"aggregate": self.chance.choice(["mean", "max"]), "window": "12h"}
        self.play.edit(metrics=OWN_METRICS | {"cost": cost}, close=False)

    def damage(self):
        for path in stored_files(self.directory):
            content = bytearray(path.read_bytes())
            place = self.chance.randrange(len(content))
            content[place] ^= 1
            path.unlink()
            if replacement := self.chance.choice([None, content, content[:place]]):
                path.write_bytes(replacement)

    def kill(self):
        """Let a readout of new events die before one of its writes."""
        self.traffic(0.05, 10)
        self.play.work(close=False)
        writes = iter(range(self.chance.randrange(4)))
        move_in = ReadoutStore._move_in  # noqa: SLF001

        def move_in_or_die(*arguments):
            if next(writes, None) is None:
                raise Killed
            move_in(*arguments)

        with pytest.MonkeyPatch.context() as patch, suppress(Killed):
            patch.setattr(ReadoutStore, "_move_in", move_in_or_die)
            read(self.play, is_repeated=True)


HAPPENINGS = (
    *(Rounds.late_events, Rounds.copies, Rounds.corrections, Rounds.flagless_events, Rounds.findings),
    *(Rounds.reused_request_ids, Rounds.only_control, Rounds.outage, Rounds.compaction, Rounds.forget),
    *(Rounds.faults_of_the_call_outcome, Rounds.traces, Rounds.bills, Rounds.equal_events),
    *(Rounds.retention, Rounds.edit, Rounds.damage, Rounds.kill),
)


@pytest.mark.nightly
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("seed", range(3))
def test_a_repeated_readout_equals_a_fresh_one(tmp_path, directory, monkeypatch, seed):
    monkeypatch.setattr("unit_metrics.lake.pieces.MIN_PIECE_ROWS", 100)
    monkeypatch.setattr("unit_metrics.lake.segment_rows._MAX_SMALL_BYTES", 0 if seed % 2 == 0 else 20_000)
    monkeypatch.setattr("unit_metrics.cache.stored_rows.ROWS_PER_RUN", 150)
    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.CALLS_PER_CHUNK", 700)
    rounds = Rounds(tmp_path / "lake", directory, seed)
    rounds.traffic(3, 700)
    rounds.requests_with_a_pause()
    rounds.faults_of_another_outcome()
    rounds.play.work()
    assert_equals_fresh(rounds.play, with_ids=seed % 3 == 1)

    for happen in rounds.chance.sample(HAPPENINGS, len(HAPPENINGS)):
        happen(rounds)
        rounds.traffic(rounds.chance.choice([0.01, 0.3]), rounds.chance.choice([0, 5, 30]))
        rounds.play.work(close=rounds.chance.random() < 0.6)
        assert_equals_fresh(rounds.play, with_ids=seed % 3 == 1)
        assert stored_files(directory)

    assert_units_are_independent(rounds.play)
    [manifest] = newest_manifests(rounds.play.storage)
    assert manifest.totals["unjoined.duplicate"] > 0
    assert {removal.rule for removal in manifest.removals} == {"forget", "EVIDENCE_KEEP_EVENTS"}


@pytest.fixture
def play(tmp_path):
    play = Play(tmp_path / "lake")
    play.traffic(0, 0.5, 200)
    play.work()
    return play


def repeat(play, **options):
    return to_builtins(observe(play.root, "route", at(play.now), is_repeated=True, **options))


@pytest.fixture
def computed_calls(monkeypatch):
    """Record the number of calls that the kernel gets, each time."""
    counts = []
    compute = EntryComputer.__call__
    monkeypatch.setattr(EntryComputer, "__call__", lambda *given: counts.append(len(given[1])) or compute(*given))
    return counts


def test_only_units_with_other_rows_are_computed_again(play, directory, computed_calls):
    repeat(play)
    play.call(play.now, "new", "control")
    play.work(close=False)
    repeat(play)
    play.lab.checkpoint(play.lab.writer(play.storage), close=True, everything=True)
    compact(play)
    repeat(play)

    first, second, third = computed_calls
    assert (first, third) == (200, 0)
    assert 1 <= second <= 5  # the last calls are no longer after `grows_until`


def test_an_unchanged_lake_is_not_converted_again(play, directory, monkeypatch):
    first = repeat(play)
    files = stored_files(directory)
    monkeypatch.setattr(RowReader, "_convert", None)
    assert repeat(play) == nearly(first)
    assert stored_files(directory) == files


@pytest.mark.nightly
@pytest.mark.parametrize("newer", ["a", "b", "unknown"])
def test_names_that_swap_their_ranks_change_no_unit(tmp_path, directory, computed_calls, newer):
    """A readout lists attributes and segments by their frequency. Only a further name needs other rows."""
    play = Play(tmp_path / "lake")

    def send(count, name):
        for day, unit, variation in play.units(play.now, play.now + 0.1, count):
            attributes = {name: "yes", f"{name}_id": unit}
            play.call(day, unit, variation, ran={"segments": [f"in {name}"], "attributes": attributes})
        play.work(close=False)

    send(61, "a")
    send(60, "b")
    repeat(play)
    send(2, newer)
    repeated = repeat(play)

    assert (computed_calls[1] < 10) == (newer != "unknown")
    assert repeated == nearly(to_builtins(observe(play.root, "route", at(play.now))))


def test_names_keep_their_columns_in_any_order(tmp_path):
    play = Play(tmp_path / "lake")
    for unit, name in enumerate("zza"):
        play.call(0.1, f"u{unit}", "control", ran={"segments": [name], "attributes": {name: "yes", f"{name}_id": "1"}})
    play.work()

    def count_units(reader, experiment):
        names = {"attributes": ["z", "a"], "ids": ["z_id", "a_id"], "segments": ["z", "a"]}
        entries = EntrySet.read(reader, experiment, EntryQuery({"all": [ALL_TIME]}, ["control", "candidate"], **names))
        [[block]] = entries.slices
        group = block.group("control", "all")
        return [
            [group.is_in(name).sum(), group.ever_has_id(f"{name}_id").sum(), group.attribute(name).where(bool).sum()]
            for name in "za"
        ]

    assert read_experiment(play.root, "route", count_units) == [[2, 2, 2], [1, 1, 1]]


@pytest.mark.parametrize("is_replaced", [True, False])
def test_candidates_with_different_starts_keep_their_own_entries(tmp_path, directory, computed_calls, is_replaced):
    shares = {"control": 0.4, "candidate": 0.3, "third": 0.3}
    play = Play(tmp_path / "lake", allocation=shares)
    play.traffic(0, 0.2, 60, shares)
    if is_replaced:
        play.edit(prompt="p2")
    play.traffic(0.3, 0.5, 60, shares)
    play.work()

    first = repeat(play)
    assert computed_calls == [120] * (1 + is_replaced)
    computed_calls.clear()
    assert repeat(play) == nearly(first)
    assert not any(computed_calls)


def test_a_segment_loses_the_events_that_a_close_has_decided(play, directory, computed_calls):
    play.work()
    repeat(play)
    segments = {segment.name for segment in newest_manifests(play.storage)[0].segments}
    play.call(0.5 + 20 * MINUTE, "new", "control")
    play.work()
    [manifest] = newest_manifests(play.storage)
    assert manifest.totals["joined"] > 0
    assert segments <= {segment.name for segment in manifest.segments}

    shutil.rmtree(directory.open())
    repeat(play)
    assert computed_calls == [200, 201]


@pytest.mark.nightly
def test_a_close_that_drops_a_copy_changes_its_unit(play, directory):
    """The join keeps the copy that it has closed first. Among open copies, the earliest counts."""
    play.call(0.5, "ada", "control", eventId="a")
    play.traffic(2, 2.1, 10)
    play.work()
    play.send("outcomes", 0.5 + MINUTE / 2, "ada", "control", event="done", eventId="a", cost=50)
    for close in (False, True):
        play.work(close=close)
        assert_equals_fresh(play)


@pytest.mark.nightly
def test_a_unit_changes_when_another_unit_uses_its_request_id(play, directory):
    def call(day, unit):
        play.call(day, unit, "control", ran={"userRequestId": "0123456789abcdef"})
        play.work()
        return assert_equals_fresh(play)

    call(0.1, "ada")
    alone = call(0.1 + 20 * MINUTE, "ada")
    reused = call(0.2, "bob")
    assert {key for key in alone if alone[key] != reused[key]}


@pytest.mark.nightly
def test_a_unit_changes_when_an_outage_reaches_its_calls(play, directory, monkeypatch):
    counts = []
    for until in (0.2, 0.3):
        spans = [TimeSpan(to_microseconds(at(0.1)), to_microseconds(at(until)))]
        monkeypatch.setattr("readout.observe.comparison.find_outages", lambda *_, spans=spans: spans)
        counts.append(len(assert_equals_fresh(play)))
    assert counts[0] - counts[1] == 40


def test_a_units_faults_do_not_depend_on_the_outcomes_of_other_units(tmp_path, directory):
    rounds = Rounds(tmp_path / "lake", directory, seed=0)
    rounds.faults_of_another_outcome(day=0.1)
    rounds.traffic(0.1, 10)
    rounds.play.work()
    read(rounds.play, is_repeated=True)

    rounds.faults_of_the_call_outcome()
    rounds.play.work()
    entries = assert_equals_fresh(rounds.play)
    refused = {unit for (_, _, unit), entry in entries.items() if json.loads(entry)["refused_answers"]}
    assert len(refused) >= 29


def test_only_the_owner_can_read_the_store(play, directory):
    repeat(play)
    root = directory.open()
    assert {stat.S_IMODE(path.stat().st_mode) for path in (root, *root.rglob("*"))} == {0o700, 0o600}


@pytest.mark.parametrize(("share", "share_converted_again"), [(0.5, 1), (0.9, 0.15), (1.1, 0)])
@pytest.mark.nightly
def test_a_full_store_keeps_its_files_and_converts_only_the_rest(
    play, directory, monkeypatch, share, share_converted_again
):
    monkeypatch.setattr("unit_metrics.lake.pieces.MIN_PIECE_ROWS", 1)
    for day in range(1, 7):
        play.traffic(day, day + 0.5, 200)
        play.work()
    converted = []
    read_piece = RowReader.read_piece
    monkeypatch.setattr(RowReader, "read_piece", lambda *given: converted.append(given[1]) or read_piece(*given))
    expected = repeat(play)
    piece_count = len(converted)
    capacity = round(share * size_of(directory.open()))
    shutil.rmtree(directory.open())

    monkeypatch.setenv("EVIDENCE_READOUT_DISK_LIMIT", str(2 * capacity))
    monkeypatch.setattr(directory, "_disk_limit", 2 * capacity)
    rounds = []
    for _ in range(4):
        converted.clear()
        assert repeat(play) == nearly(expected)
        directory.trim(scratch_bytes=0)
        assert size_of(directory.open()) <= capacity
        rounds.append((len(converted), stored_files(directory)))

    assert rounds[2] == rounds[3]
    converted_again, _ = rounds[3]
    assert converted_again / piece_count == pytest.approx(share_converted_again, rel=0.6)


def test_a_remembered_result_survives_later_damage(tmp_path):
    store = ReadoutStore(tmp_path, free_bytes=100_000)
    store.remember("inputs", lambda: np.arange(1_000))
    result = store.remember("inputs", lambda: pytest.fail("it is computed again"))

    [file] = list_files(tmp_path)
    with file.path.open("r+b") as opened:
        opened.write(bytes(file.size))
    assert result.tolist() == [*range(1_000)]
    assert store.remember("inputs", lambda: "computed again") == "computed again"


def test_a_readout_has_as_much_scratch_space_beside_a_full_store(play, directory, monkeypatch):
    monkeypatch.setenv("EVIDENCE_READOUT_DISK_LIMIT", "1000000")
    repeat(play)
    assert stored_files(directory)
    with DiskBudget().reserve(1_000_000) as reservation:
        assert reservation.size == 500_000


def test_the_entries_of_unchanged_chunks_are_copied_one_chunk_at_a_time(play, directory, monkeypatch):
    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.CALLS_PER_CHUNK", 100)
    play.traffic(0.5, 1, 1_800)
    play.work()
    repeat(play)
    allocated = []
    compute = EntryComputer.__call__
    compare = ChangedUnits._compare  # noqa: SLF001
    monkeypatch.setattr(ChangedUnits, "_compare", lambda *given: note_memory() or compare(*given))
    monkeypatch.setattr(EntryComputer, "__call__", lambda *given: note_memory() or compute(*given))

    def note_memory():
        allocated.append(pa.total_allocated_bytes())

    repeat(play)
    entry_bytes = sum(file.size for file in list_files(directory.open()) if not file.has_rows)
    assert len(allocated) > 20
    assert allocated[-1] - allocated[0] < entry_bytes / 10


@pytest.mark.parametrize(
    "harm", [lambda path: path.unlink(), lambda path: path.write_bytes(bytes(path.stat().st_size))]
)
@pytest.mark.nightly
def test_the_store_may_be_harmed_during_a_readout(play, directory, monkeypatch, harm):
    repeat(play)
    play.traffic(0.5, 0.6, 10)
    play.work(close=False)
    expected = to_builtins(observe(play.root, "route", at(play.now)))
    compute = EntryComputer.__call__

    def harm_and_compute(*given):
        for path in stored_files(directory):
            harm(path)
        return compute(*given)

    with monkeypatch.context() as patch:
        patch.setattr(EntryComputer, "__call__", harm_and_compute)
        assert repeat(play) == nearly(expected)
    assert repeat(play) == nearly(expected)


def test_tasks_on_other_machines_do_without_the_store(play, directory):
    assert repeat(play, open_engine=PicklingEngine()) == nearly(to_builtins(observe(play.root, "route", at(play.now))))
    assert not stored_files(directory)


def forget(play, _backup):
    UnitRemover(play.storage, ["u7"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)


def forget_a_mention(play, _backup):
    play.storage.create_once(f"{Folder.FORGOTTEN}/new", b"")


def expire(play, _backup):
    now = to_microseconds(at(3))
    enforcer = RetentionEnforcer(play.storage, RetentionPolicy(DAY), clock=lambda: now, new_id=play.lab.new_id)
    assert enforcer.expire(play.lab.writer(play.storage).base)


def restore(play, backup):
    shutil.rmtree(play.root)
    shutil.copytree(backup, play.root)


def go_on(play, _backup):
    play.traffic(3, 3.1, 10)
    play.work()
    compact(play)


@pytest.mark.nightly
@pytest.mark.parametrize("change", [forget, forget_a_mention, expire, restore, go_on])
def test_deletions_reach_the_store_without_a_readout(play, directory, tmp_path, change):
    backup = shutil.copytree(play.root, tmp_path / "backup")
    play.traffic(2.9, 3, 10)
    play.work()
    repeat(play)
    directory.follow_deletions()
    files = stored_files(directory)
    assert files

    change(play, backup)
    directory.follow_deletions()
    if change is go_on:
        assert stored_files(directory) == files
    else:
        for file in stored_files(directory):
            sources = json.loads(file.read_bytes().partition(b"\n")[0])
            assert sources
            assert {name for name, *_ in sources} <= names_in_lake(play)
        assert len(stored_files(directory)) < (1 if change is restore else len(files))


def names_in_lake(play):
    snapshot = list_snapshot(play.storage, None)
    return {file.name for file in snapshot.files} | {segment.name for _, segment in snapshot.segments}


@pytest.mark.nightly
@pytest.mark.parametrize("is_noticed", [False, True], ids=["by the readout", "by the command"])
def test_after_a_deletion_only_the_rewritten_files_are_converted_again(play, directory, monkeypatch, is_noticed):
    monkeypatch.setattr("unit_metrics.lake.pieces.MIN_PIECE_ROWS", 1)
    play.traffic(1, 3, 40)
    play.work()
    converted = []
    read_piece = RowReader.read_piece
    monkeypatch.setattr(RowReader, "read_piece", lambda *given: converted.append(given[1]) or read_piece(*given))
    read(play, is_repeated=True, with_ids=True)
    assert len(converted) > 2
    assert any(b"u177" in file.read_bytes() for file in stored_files(directory))

    UnitRemover(play.storage, ["u177"], clock=play.lab.clock, new_id=play.lab.new_id).forget(0)
    converted.clear()
    if is_noticed:
        directory.follow_deletions()
    else:
        read(play, is_repeated=True, with_ids=True)
    directory.follow_deletions()
    assert not any(b"u177" in file.read_bytes() for file in stored_files(directory))
    assert_equals_fresh(play, with_ids=True)
    assert len(converted) == 1


def test_a_readout_from_an_older_listing_is_no_restore(play, directory, monkeypatch):
    older = newest_manifests(play.storage)
    go_on(play, None)
    repeat(play)
    directory.follow_deletions()
    files = stored_files(directory)

    monkeypatch.setattr("unit_metrics.cache.store.newest_manifests", lambda _: older)
    repeat(play)
    directory.follow_deletions()
    assert stored_files(directory) == files != []


def test_a_lake_that_cannot_be_read_empties_the_store(play, directory):
    repeat(play)
    (play.root / manifest_name(0, newest_manifests(play.storage)[0].seq + 1)).write_text("damaged")
    with pytest.raises(DamagedFile):
        directory.follow_deletions()
    assert not stored_files(directory)


def test_a_flag_without_readouts_leaves_the_store(play, directory, monkeypatch):
    repeat(play)
    monkeypatch.setattr("unit_metrics.cache.store_directory.MAX_IDLE_S", -1)
    directory.follow_deletions()
    assert not stored_files(directory)
