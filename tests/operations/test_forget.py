"""After `evidence forget`, the ID is in no file of the lake, or the result says where it is."""

import json
import random
import shutil
from pathlib import Path
from urllib.parse import quote

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from contracts.records import Record
from contracts.wire.positions import PositionSet
from operations.forget.records import ForgottenRecords
from operations.forget.request import ErasureRequest, ErasureResult
from operations.forget.restoring import Tombstones, lost_tombstones, read_tombstones, recover_ids
from sinks.forget_journals import Journal, JournalFiles
from sinks.replay_ledger import ReplayLedger
from sinks.storage import open_storage
from sinks.waivers import Waiver, waivers_in_force, write_waiver
from tests.support.kafka.memory_cluster import Killed, World
from tests.support.pipeline.lab import FLAG, contract, exposure, outcome, unit_event
from unit_metrics.tasks.progress import no_progress


@pytest.fixture(autouse=True)
def _no_concurrent_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the pauses that let other processes finish listing a directory; nothing lists one meanwhile."""
    monkeypatch.setattr("sinks.storage.local.LocalStorage.listing_s", 0)


def forget(world: World, *ids: str, wait=lambda: "", **options) -> ErasureResult:
    return ErasureRequest(world.lake, ids, clock=world.clock, new_id=world.new_id, **options).run(wait)


def files_naming(world: World, identifier: str) -> list[str]:
    """Decode every file below the lake, and search its name and content for each spelling."""
    spellings = {identifier, quote(identifier, safe=""), json.dumps(identifier)[1:-1], repr(identifier.encode())[2:-1]}
    found = []
    for path in filter(Path.is_file, Path(world.lake).rglob("*")):
        text = path.name + path.read_text(errors="replace")
        if path.suffix in {".parquet", ".arrow"}:
            rows = pq.ParquetFile(path).read() if path.suffix == ".parquet" else pa.ipc.open_file(path).read_all()
            text += repr(rows.to_pylist()).replace("\\\\", "\\")
        if any(spelling in text for spelling in spellings):
            found.append(str(path.relative_to(world.lake)))
    return found


def publish_in_every_role(world: World, identifier: str, hour: int, rng: random.Random) -> None:
    spelled = int(identifier) if identifier.isdigit() else identifier
    roles = [
        {"attributes": {"friend": spelled}},
        {"attributes": {"page": f"/people/{quote(identifier, safe='')}/orders"}},
        {"eventId": f"refund_{identifier}_{hour}"},
        {"segments": [identifier]},
        {"customerId": spelled},
        {"note": {"text": f"called\n{identifier} back"}},
    ]
    for number, role in enumerate(roles):
        unit = f"other_{hour}_{number}"
        world.publish(
            exposure(unit, hour, **role), outcome(unit, hour, **rng.choice(roles)), unit_event(unit, hour, **role)
        )
    world.publish(exposure(f"keyed_{hour}", hour), key=identifier.encode(), headers=[("who", identifier.encode())])
    world.publish(exposure(spelled, hour), outcome(spelled, hour), unit_event(spelled, hour))
    world.publish(b"{", key=identifier.encode())
    world.publish(json.dumps({"unit_id": spelled}).encode(), outcome("invalid", hour, flagKey=identifier), key=b"k")
    for unit in ("invalid", spelled):
        names = {"event": f"paid {identifier}", "eventId": f"{identifier}/1"}
        world.publish(json.dumps(json.loads(outcome(unit, hour, variation="wrong")) | names).encode())


IDS = st.one_of(
    st.uuids(version=4).map(str),
    st.integers(10**7, 10**18).map(str),
    st.from_regex(r"[a-z]{2}[#|/'\"\\ %@ë用][a-z]{2}[0-9]{3}", fullmatch=True),
)


@pytest.mark.nightly
@pytest.mark.slow
@settings(max_examples=max(2, settings().max_examples // 25), phases=[Phase.explicit, Phase.generate])  # each is slow
@given(identifier=IDS, keep_facts=st.booleans())
@example(identifier="48151623", keep_facts=True)
@example(identifier="zoë+1@example.com", keep_facts=False)
@example(identifier="-1712345678.1234", keep_facts=False)
def test_a_forgotten_id_is_in_no_file_and_other_units_remain(
    tmp_path_factory: pytest.TempPathFactory, identifier: str, *, keep_facts: bool
) -> None:
    rng = random.Random(identifier)  # noqa: S311
    world = World(tmp_path_factory.mktemp("erasure"))
    for hour in (0, 100, 1, 101):  # closed, open, late, and after a change of the topics
        if hour == 101:
            world.cluster.grow(3)
            world.adoption().apply()
        publish_in_every_role(world, identifier, hour, rng)
        world.work()
    ledger = ReplayLedger(world.storage, "replay")
    ledger.begin(PositionSet([(1, "outcomes", 0, 1)]), {}, changed={"set": {"unitId": identifier}})
    ledger.finish(PositionSet([(1, "outcomes", 0, 1)]))
    others = [
        f"SELECT unit_id, {column} FROM {view} WHERE unit_id SIMILAR TO '(other|keyed).*' ORDER BY ALL"  # noqa: S608
        for view, column in {"facts": "metrics", "all_events": "kind", "unjoined": "reason", "unit_events": "1"}.items()
    ]
    before = world.query(*others)
    assert {name.partition("/")[0] for name in files_naming(world, identifier)} == {"replays", "segments", "tables"}

    erased = forget(world, identifier, keep_facts=keep_facts)

    assert (files_naming(world, identifier), erased.remaining, erased.not_found) == ([], [], [])
    assert world.query(*others) == before
    assert world.query("SELECT value FROM unjoined WHERE value <> '' AND NOT json_valid(value)") == []
    world.work("everything")
    world.assert_sound()


def publish_requests_without_a_user(world: World, *request_ids: str) -> None:
    for request_id in request_ids:
        for event in ("ai_unassigned_request", "done"):
            world.publish(unit_event(f"request:{request_id}", 0, event, userRequestId=request_id))
    world.work()


@pytest.mark.parametrize(("user", "keep_facts"), [("ada", False), ("user_01001", False), ("user_01001", True)])
def test_requests_that_are_named_after_a_user_go_with_the_user(tmp_path: Path, user: str, *, keep_facts: bool) -> None:
    world = World(tmp_path, 1)
    publish_requests_without_a_user(world, f"{user}:3", f"{user}/5f0c-11", "bob:3")

    erased = forget(world, user, keep_facts=keep_facts)

    assert (files_naming(world, f"request:{user}"), erased.remaining, erased.not_found) == ([], [], [])
    rows = world.query("SELECT unit_id = 'request:' || user_request_id FROM unit_events")
    assert rows == [(True,)] * (6 if keep_facts else 2)
    world.assert_sound()


def test_requests_that_may_be_other_peoples_stay_without_the_id(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    mentioning = ["jo.ann@x.org:3", "ann@x.org:bob:3", "chat-ann@x.org-3"]
    publish_requests_without_a_user(world, *mentioning, "joann@x.orgs:3", "42:3", "ada2:3")

    erased = forget(world, "ann@x.org", "42", "ada")

    rows = world.query("SELECT DISTINCT unit_id FROM unit_events WHERE unit_id = 'request:' || user_request_id")
    unchanged = {unit for (unit,) in rows if "forgotten-" not in unit}
    assert (len(rows), unchanged) == (6, {"request:joann@x.orgs:3", "request:42:3", "request:ada2:3"})
    assert erased.remaining == []
    world.assert_sound()


def test_ids_that_are_not_found_or_cannot_be_removed_are_reported(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.contract = contract(FLAG + "# asked for by cust_0042\n")
    world.publish(
        exposure("cust_0042:chat", 0), exposure("u1", 0, attributes={"seats": 7, "mail": "jo.ann@example.com"})
    )
    world.work("everything")
    world.storage.create_once("tables/facts/copy.parquet", b"")

    erased = forget(world, "cust_0042", "7", "ann@example.com", "nobody")

    assert erased.not_found == ["nobody"]
    for place in ("attribute seats", "attribute mail", "unit cust_0042:chat", "contracts/", "copy.parquet"):
        assert sum(place in line for line in erased.remaining) == 1, place
    assert world.query("SELECT attributes FROM facts WHERE unit_id = 'u1'") == [
        ({"seats": "7", "mail": "jo.ann@example.com"},)
    ]


@pytest.mark.slow
def test_forgetting_a_customer_also_forgets_their_linked_units(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    refunds = "{event: refund, unit: customer_id, kind: mean, aggregate: count, window: 24h, goal: decrease}"
    world.contract = contract(f"{FLAG}    refunds: {refunds}\n")
    world.publish(exposure("chat_1", 0, attributes={"customer_id": "cust_0042"}), exposure("chat_2", 0))
    world.work("everything")
    forget(world, "cust_0042")
    assert world.query("SELECT unit_id FROM facts") == [("chat_2",)]


def test_a_killed_request_resumes_with_the_same_units(tmp_path: Path) -> None:
    def die() -> str:
        raise Killed

    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0, attributes={"customer": "cust_0042"}))
    world.work()
    world.publish(outcome("chat_1", 1))
    with pytest.raises(Killed):
        forget(world, attributes=[("customer", "cust_0042")], wait=die)
    world.work()
    forget(world, attributes=[("customer", "cust_0042")])
    assert files_naming(world, "chat_1") == []


def kill(world: World, *ids: str, **options) -> None:
    def die() -> str:
        raise Killed

    with pytest.raises(Killed):
        forget(world, *ids, wait=die, **options)


@pytest.mark.slow_variations
@pytest.mark.parametrize("next_ids", [["chat_1", "chat_2"], ["chat_2"], []], ids=["longer", "other", "none"])
def test_any_request_finishes_a_killed_request(tmp_path: Path, next_ids: list[str]) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0), exposure("chat_3", 0, attributes={"customer": "cust_0042"}))
    world.work()
    world.publish(outcome("chat_3", 1), exposure("chat_4", 0, attributes={"customer": "cust_0042"}))
    kill(world, "chat_1", attributes=[("customer", "cust_0042")])
    world.work()
    assert forget(world, *next_ids).remaining == []
    assert [files_naming(world, name) for name in ("chat_1", "chat_3", "chat_4", "cust_0042")] == [[]] * 4


@pytest.mark.slow
@pytest.mark.parametrize("killed_keeps_facts", [False, True])
def test_a_killed_request_keeps_its_choice_about_facts(tmp_path: Path, *, killed_keeps_facts: bool) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("other", 0))
    world.work()
    kill(world, "chat_1", "chat_2", keep_facts=killed_keeps_facts)
    world.publish(exposure("chat_1", 0), exposure("chat_2", 0), exposure("chat_3", 0))
    world.work("everything")
    forget(world, "chat_2", "chat_3", keep_facts=not killed_keeps_facts)
    assert world.query("SELECT left(unit_id, 5) FROM facts ORDER BY ALL") == [("forgo",), ("other",)]


@pytest.mark.slow
def test_a_killed_request_stays_while_unread_records_may_reveal_its_units(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("other", 0))
    world.work()
    world.publish(exposure("chat_1", 0, attributes={"customer": "cust_0042"}))
    kill(world, attributes=[("customer", "cust_0042")])
    assert forget(world, "chat_2", wait=lambda: "no worker").incomplete_reason
    world.work()
    forget(world)
    assert files_naming(world, "chat_1") == files_naming(world, "cust_0042") == []


def test_the_journal_of_an_earlier_version_is_finished_and_a_damaged_journal_is_named(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    world.storage.replace("forgetting/old.json", b'{"key": "a2V5", "units": ["chat_1"]}')
    world.storage.replace("forgetting/damaged.json", b"{")
    [problem] = forget(world, "chat_2").remaining
    assert problem.startswith("forgetting/damaged* is damaged")
    assert files_naming(world, "chat_1") == []


def test_a_command_deletes_no_journal_that_another_has_saved_meanwhile(tmp_path: Path) -> None:
    storage = World(tmp_path, 1).storage
    running, finishing = JournalFiles(storage, "request"), JournalFiles(storage, "request")
    running.save(Journal(b"key", {"chat_1"}))
    journal = finishing.read()
    running.save(Journal(b"key", {"chat_1", "chat_2"}))
    finishing.save(journal)
    finishing.delete()
    assert JournalFiles(storage, "request").read().units == {"chat_1", "chat_2"}


def test_old_events_of_a_forgotten_unit_are_dropped_and_new_events_accepted(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    forget(world, "chat_1")
    world.publish(exposure("chat_1", 0), exposure("chat_1", 5))
    world.work()
    assert world.query("SELECT hour(event_time) FROM all_events") == [(5,)]


def test_an_undated_rejected_record_of_a_forgotten_unit_is_stored_without_its_ids(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    forget(world, "chat_1")
    for unit in ("chat_1", "chat_2"):
        world.publish(outcome(unit, 0, timestamp="noon", eventId=f"{unit}/1"))
    world.work()
    assert world.query("SELECT unit_id, event_id FROM refused ORDER BY ALL") == [("chat_2", "chat_2/1"), (None, None)]


def test_an_id_is_erased_from_a_waiver_which_stays_in_force(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    storage = open_storage(world.lake)
    write_waiver(storage, Waiver(1, "load test of chat_1", PositionSet([(1, "outcomes", 0, 7)])))
    forget(world, "chat_1")
    assert files_naming(world, "chat_1") == []
    [waiver] = waivers_in_force(storage)
    assert (waiver.why.startswith("load test of "), len(waiver.letters)) == (True, 1)


def test_keep_facts_warns_that_metrics_from_tables_change(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    paid = "{table: paid.csv, columns: {unit: id, time: at}, kind: mean, aggregate: count, window: 24h, goal: increase}"
    world.contract = contract(f"{FLAG}    paid: {paid}\n")
    world.publish(exposure("chat_1", 0))
    world.work("everything")
    [note] = forget(world, "chat_1", keep_facts=True).notes
    assert note.startswith("--keep-facts changes the metrics from tables (paid)")


@pytest.mark.parametrize(
    ("identifier", "spelling"),
    [
        ("ann@example.com", "Ann@Example.COM"),
        ("6F9619FF-8B86-D011-B42D-00C04FC964FF", "6f9619ff-8b86-d011-b42d-00c04fc964ff"),
        ("zoë@example.com", "ZOË@EXAMPLE.COM"),
    ],
)
@pytest.mark.slow_variations
def test_a_mention_in_other_capitals_is_replaced(tmp_path: Path, identifier: str, spelling: str) -> None:
    world = World(tmp_path, 1)
    attributes = {"friend": spelling, "page": f"/people/{quote(spelling, safe='')}", "plan": "Pro"}
    world.publish(exposure(identifier, 0), exposure("closed", 0, attributes=attributes))
    world.work("everything")
    world.publish(exposure("open", 100, attributes=attributes))
    world.publish(*(outcome("open", 100, eventId=f"paid/{text}") for text in (identifier, spelling)))
    world.work()

    assert forget(world, identifier).remaining == []

    assert files_naming(world, identifier) == files_naming(world, spelling) == []
    assert world.query("SELECT count(DISTINCT event_id) FROM open_events WHERE kind = 'outcome'") == [(2,)]
    assert world.query("SELECT unit_id, attributes['plan'] FROM facts") == [("closed", "Pro")]
    assert ForgottenRecords(world.storage).mentions(Record(0, 1, 0, None, f"ask {spelling}".encode()))


def test_a_unit_whose_id_differs_only_in_capitals_stays_with_its_mentions_and_is_reported(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(exposure("aB3dE9", 0), exposure("Ab3De9", 0), outcome("Ab3De9", 0, eventId="Ab3De9/1"))
    world.publish(exposure("other", 0, attributes={"friend": "Ab3De9", "guest": "aB3dE9"}))
    world.work("everything")
    kept = "SELECT unit_id, event_id, attributes['friend'] FROM events WHERE unit_id <> 'aB3dE9' ORDER BY ALL"
    before = world.query(kept)

    [problem] = forget(world, "aB3dE9").remaining

    assert "Ab3De9 differs only in capitals" in problem
    assert (world.query(kept), files_naming(world, "aB3dE9")) == (before, [])
    assert not ForgottenRecords(world.storage).mentions(Record(0, 1, 0, None, b"ask Ab3De9"))


def test_an_attribute_that_differs_only_in_capitals_stays_until_it_is_named(tmp_path: Path) -> None:
    world = World(tmp_path, 1)
    world.publish(
        *(exposure(f"chat_{n}", 0, attributes={"mail": f"{name}@example.com"}) for n, name in enumerate(("jo", "Jo")))
    )
    world.work("everything")

    [problem] = forget(world, attributes=[("mail", "jo@example.com")]).remaining
    assert "Jo@example.com differs only in capitals" in problem
    assert world.query("SELECT unit_id, attributes['mail'] FROM facts") == [("chat_1", "Jo@example.com")]

    assert forget(world, attributes=[("mail", "Jo@example.com")]).remaining == []
    assert world.query("FROM facts") == []


def restore(world: World, backup: Path) -> list[Tombstones]:
    """Replace the lake with a backup and catch up; return the tombstones that are lost."""
    damaged = read_tombstones(world.lake)
    shutil.rmtree(world.lake)
    shutil.copytree(backup, world.lake)
    world.work()
    return lost_tombstones(read_tombstones(world.lake), [damaged])


def repeat(world: World, lost: list[Tombstones], wait=lambda: "") -> ErasureResult:
    return forget(world, *recover_ids(world.storage, lost, no_progress), repeats=lost[0].cutoffs, wait=wait)


@pytest.mark.slow
def test_a_restored_lake_repeats_the_lost_deletions_from_their_hashes(tmp_path: Path) -> None:
    world = World(tmp_path / "lake", 1)
    world.publish(exposure("returns", 0), exposure("u1", 0), exposure("chat_1", 0, attributes={"customer": "cust_42"}))
    world.work("everything")
    forget(world, "returns")
    world.publish(exposure("returns", 100))
    world.work()
    shutil.copytree(world.lake, tmp_path / "backup")
    world.publish(exposure("stays", 100, attributes={"page": "/to/Ann%40Example.com/"}))
    world.publish(outcome("stays", 100, caller=48151623))
    world.work()
    forget(world, "u1", "ann@example.com", "48151623", attributes=[("customer", "cust_42")])
    world.publish(exposure("CHAT_1", 101))

    lost = restore(world, tmp_path / "backup")
    forgotten = ("chat_1", "cust_42", "Ann@Example.com", "48151623")
    assert all(files_naming(world, identifier) for identifier in forgotten)
    repeat(world, lost)

    assert not any(files_naming(world, identifier) for identifier in forgotten)
    units = world.query("SELECT DISTINCT unit_id FROM all_events ORDER BY ALL")
    assert units == [("CHAT_1",), ("returns",), ("stays",)]
    assert lost_tombstones(read_tombstones(world.lake), lost) == []


def test_a_killed_repetition_leaves_no_id_in_its_journal(tmp_path: Path) -> None:
    def die() -> str:
        raise Killed

    world = World(tmp_path / "lake", 1)
    world.publish(exposure("chat_1", 0))
    world.work()
    shutil.copytree(world.lake, tmp_path / "backup")
    forget(world, "chat_1")
    lost = restore(world, tmp_path / "backup")
    with pytest.raises(Killed):
        repeat(world, lost, wait=die)
    repeat(world, lost_tombstones(read_tombstones(world.lake), lost))
    assert files_naming(world, "chat_1") == []
