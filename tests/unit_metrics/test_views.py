"""The SQL views of a lake."""

import hashlib
import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import duckdb
import pyarrow.compute as pc
import pytest

from contracts.errors import DamagedFile, LakeError, StorageUnavailable
from contracts.times import format_time
from export.specs import EVENTS, FACTS
from operations.live_facts import create_live_facts
from sinks.committing.lineage import Lineage, open_lake
from sinks.committing.manifest import FileRef, Horizon
from sinks.formats.tables import TABLES
from sinks.maintenance.rewriting import record_removal
from sinks.snapshot import take_snapshot
from sinks.storage import LocalStorage
from tests.support import ROOT
from tests.support.columns_page import column_names
from tests.support.join.marks import MARKS_OF_ALL_RELEASES
from tests.support.lake.rows import DAY, HOUR, NOON, events, manifest, segment_of, stage_rows, stamp, table, topic
from unit_metrics.lake.flag_views import view_name
from unit_metrics.lake.lazy import LazyDataset
from unit_metrics.lake.segment_rows import COLUMNS, SegmentRows
from unit_metrics.views import connect, read_with_retries

FLAG_FILE = ROOT / "examples" / "support_answer_model_route.yaml"
PAGE = ROOT / "docs" / "tables.md"


class _Lake:
    """A lake with methods to write rows and to run queries."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.storage = LocalStorage(root)
        open_lake(self.storage, lambda: "lake")
        self._unlisted: dict[int, list[FileRef]] = {}

    def stage(self, name: str, *rows: dict[str, Any], seq: int = 1, partition: int = 3) -> list[FileRef]:
        return stage_rows(self.storage, name, table(name, *rows), stamp(seq, partition=partition))

    def publish(self, name: str, *rows: dict[str, Any], seq: int = 1, partition: int = 3) -> None:
        for file in self.stage(name, *rows, seq=seq, partition=partition):
            self.storage.copy({file.name: str(file.staged)})
            self._unlisted.setdefault(partition, []).append(file.model_copy(update={"staged": None}))

    def list_files(self) -> None:
        """Commit manifests that name the files that were published."""
        while self._unlisted:
            partition, files = self._unlisted.popitem()
            lineage = Lineage(self.storage, partition)
            newest = lineage.newest() or manifest(0, partition=partition)
            lineage.commit(newest.successor("a", NOON, (), files=(*newest.files, *files)))

    def commit(self, seq: int = 1, **fields: Any) -> None:
        made = manifest(seq, **fields)
        Lineage(self.storage, made.partition).commit(made)

    def ask(self, sql: str) -> list[Any]:
        with self.open() as connection:
            rows: list[Any] = connection.execute(sql).fetchall()
            return rows

    @contextmanager
    def open(self) -> Iterator[duckdb.DuckDBPyConnection]:
        self.list_files()
        connection = connect(self.root)
        try:
            yield connection
        finally:
            connection.close()


@pytest.fixture
def lake(tmp_path: Path) -> _Lake:
    return _Lake(tmp_path / "lake")


def described(connection: duckdb.DuckDBPyConnection, relation: str) -> dict[str, str]:
    return {row[0]: row[1] for row in connection.execute(f'DESCRIBE "{relation}"').fetchall()}


def described_in(page: Path) -> dict[str, list[str]]:
    """Return the columns of each relation that the page describes, in its order."""
    chapters = re.split(r"^### `(.+)`$", page.read_text(), flags=re.MULTILINE)[1:]
    cells = re.compile(r"^\| (`.+?`) \|", re.MULTILINE)
    return {
        name: re.findall("`(.+?)`", " ".join(cells.findall(text)))
        for name, text in zip(chapters[::2], chapters[1::2], strict=True)
    }


def test_every_column_is_documented(lake: _Lake) -> None:
    lake.storage.create_once("contracts/1.yaml", flag_file("f", "<metric>"))
    lake.list_files()
    with connect(lake.root, add_views=create_live_facts) as connection:
        relations = [name for (name,) in connection.execute("SHOW TABLES").fetchall()]
        columns = {re.sub("_f$", "_<flag key>", name): list(described(connection, name)) for name in relations}
    page = described_in(PAGE)
    # For these two views, the page refers to the exported tables.
    page["facts"] += [*column_names(FACTS), "epoch"]
    position = [*EVENTS.columns].index("contract_version")
    page["events_once"] = [*[*EVENTS.columns][:position], *page["events_once"], *[*EVENTS.columns][position:]]
    assert page.pop("metrics_<flag key>") == []
    assert columns.pop("metrics_<flag key>") == [*page["facts"], "<metric>"]
    assert columns.pop("live_facts") == [*page["facts"], *page.pop("live_facts")]
    assert page == columns


@pytest.mark.slow_variations
@pytest.mark.parametrize("name", sorted(TABLES))
def test_a_table_has_the_same_types_with_files_and_without(lake: _Lake, name: str) -> None:
    with lake.open() as connection:
        empty = described(connection, name)
    lake.publish(name, {})
    with lake.open() as connection:
        assert described(connection, name) == empty


def test_a_table_view_reads_all_days_and_partitions(lake: _Lake) -> None:
    lake.publish("facts", {"unit_id": "u1", "metrics": [("resolved", 1.0)]})
    lake.publish("facts", {"unit_id": "u2", "window_start": NOON + DAY}, partition=11)
    found = lake.ask("SELECT unit_id, metrics['resolved'], dt::VARCHAR FROM facts ORDER BY 1")
    assert found == [("u1", 1.0, "2026-06-07"), ("u2", None, "2026-06-08")]


def test_staged_files_are_not_in_the_views(lake: _Lake) -> None:
    lake.publish("facts", {})
    lake.stage("facts", {}, seq=2)
    assert lake.ask("SELECT count(*) FROM facts") == [(1,)]


def test_times_are_utc_in_any_time_zone(lake: _Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    lake.publish("facts", {})
    assert lake.ask("SELECT window_start::VARCHAR FROM facts") == [("2026-06-07 12:00:00+00",)]


@pytest.mark.slow_variations
@pytest.mark.parametrize("name", ["it's a lake", "[a]*?", 'say "lake"'])
def test_a_lake_may_have_any_path(tmp_path: Path, name: str) -> None:
    lake = _Lake(tmp_path / name)
    lake.publish("facts", {})
    segment = segment_of(lake.storage, events({}), stamp())
    lake.commit(segments=(segment,))
    assert lake.ask("SELECT (SELECT count(*) FROM facts), (SELECT count(*) FROM open_events)") == [(1, 1)]


def test_a_relative_path_survives_a_change_of_directory(lake: _Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    lake.publish("facts", {})
    lake.list_files()
    monkeypatch.chdir(lake.root.parent)
    connection = connect("lake")
    monkeypatch.chdir("/")
    assert connection.execute("SELECT count(*) FROM facts").fetchall() == [(1,)]
    connection.close()


def at(offset: int, **row: object) -> dict[str, Any]:
    return {"topic": "exposures", "partition": 3, "offset": offset, **row}


def opened(offset: int, **row: object) -> dict[str, Any]:
    return {"kind": "exposure", "topic": "exposures", "offset": offset, **row}


def a_lake_in_use(lake: _Lake) -> None:
    """Write offsets 7 to 20: three removed, two joined, unjoined, refused and undelivered, one open; 19 has no fate.

    The segment still has the decided offsets 10 and 12. The checkpoint with offset 20 is not committed.
    """
    lake.publish("events", at(10), at(11), at(20))
    lake.publish("unjoined", at(12, reason="late"), at(13, reason="duplicate"))
    lake.publish("refused", at(14, reason="not_json"), at(15, reason="rerouted"))
    rows = events(opened(10), opened(12), opened(18, unit_id="u", event_time=NOON + HOUR))
    segment = segment_of(lake.storage, rows, stamp())
    state = topic(first_offset=7, next_offset=20, closed_offset=18, undelivered=((16, 18),))
    made = manifest(topics={"exposure": state}, segments=(segment,), totals={"joined": 4, "unjoined.late": 2})
    rows = {"joined": 2, "unjoined.late": 1, "facts": 0}
    Lineage(lake.storage, 3).commit(record_removal(made, "forget", rows, {"exposures": [(8, 10), (7, 8)]}))


def test_the_account_counts_offsets_by_fate_and_offsets_without_a_fate(lake: _Lake) -> None:
    a_lake_in_use(lake)
    with lake.open() as connection:
        (row,) = connection.execute("SELECT * FROM account").fetchall()
        account = dict(zip(described(connection, "account"), row, strict=True))
    head = {name: account.pop(name) for name in ("topic", "partition", "first_offset", "next_offset", "generation")}
    assert head == {"topic": "exposures", "partition": 3, "first_offset": 7, "next_offset": 20, "generation": 1}
    assert {fate: count for fate, count in account.items() if count} == {
        "joined": 2,
        "late": 1,
        "duplicate": 1,
        "not_json": 1,
        "rerouted": 1,
        "undelivered": 2,
        "open": 1,
        "removed": 3,
        "unaccounted": 1,
    }


def test_account_offsets_gives_the_fate_of_each_offset(lake: _Lake) -> None:
    a_lake_in_use(lake)
    assert lake.ask('SELECT "offset", fate, reason FROM account_offsets ORDER BY 1') == [
        *((offset, "removed", None) for offset in (7, 8, 9)),
        (10, "joined", None),
        (11, "joined", None),
        (12, "unjoined", "late"),
        (13, "unjoined", "duplicate"),
        (14, "refused", "not_json"),
        (15, "refused", "rerouted"),
        (16, "undelivered", None),
        (17, "undelivered", None),
        (18, "open", None),
    ]


def test_removals_say_how_many_rows_of_each_fate_were_deleted(lake: _Lake) -> None:
    a_lake_in_use(lake)
    assert lake.ask('SELECT epoch_us(removed_at), rule, "partition", fate, rows FROM removals ORDER BY fate') == [
        (NOON, "forget", 3, "joined", 2),
        (NOON, "forget", 3, "unjoined.late", 1),
    ]


def test_the_account_keeps_topics_and_partitions_apart(lake: _Lake) -> None:
    for partition in (3, 11):
        lake.publish(
            "events",
            *(at(0, partition=partition, topic=name) for name in ("exposures", "outcomes")),
            seq=1,
            partition=partition,
        )
        kinds = {
            "exposure": topic(next_offset=1),
            "outcome": topic("outcomes", next_offset=1),
            "guardrail": topic("guardrails", next_offset=0),
        }
        lake.commit(partition=partition, topics=kinds)
    assert lake.ask('SELECT topic, "partition", joined, unaccounted FROM account') == [
        ("exposures", 3, 1, 0),
        ("exposures", 11, 1, 0),
        ("guardrails", 3, 0, 0),
        ("guardrails", 11, 0, 0),
        ("outcomes", 3, 1, 0),
        ("outcomes", 11, 1, 0),
    ]


def test_equal_offsets_of_two_partitions_are_different_events(lake: _Lake) -> None:
    for partition in (3, 11):
        segment = segment_of(lake.storage, events(opened(5)), stamp(partition=partition))
        lake.commit(partition=partition, segments=(segment,))
    lake.publish("events", at(5))
    assert lake.ask('SELECT "partition", "offset" FROM open_events') == [(11, 5)]


def test_the_view_exposures_open_leaves_out_exposures_that_are_no_longer_open(lake: _Lake) -> None:
    a_lake_in_use(lake)
    found = lake.ask('SELECT unit_id, variation, event_time::VARCHAR, "offset" FROM exposures_open')
    assert found == [("u", "a", "2026-06-07 13:00:00+00", 18)]


def test_a_dictionary_encoded_segment_is_read_as_text(lake: _Lake) -> None:
    segment = segment_of(lake.storage, events(opened(5, flag_key="f")), stamp())
    lake.commit(segments=(segment,))
    assert lake.ask('SELECT flag_key, topic, "offset" FROM exposures_open') == [("f", "exposures", 5)]


def test_exposures_open_has_only_exposures(lake: _Lake) -> None:
    segment = segment_of(lake.storage, events({"kind": "outcome"}), stamp())
    lake.commit(segments=(segment,))
    assert lake.ask("SELECT (SELECT count(*) FROM open_events), (SELECT count(*) FROM exposures_open)") == [(1, 0)]


def test_facts_by_variation_counts_marks(lake: _Lake) -> None:
    lake.publish(
        "facts",
        {"variation": "control", "clean": True},
        {"variation": "control", "flags": ["crossover", "wrong_state"]},
        {"variation": "candidate", "flags": ["crossover"]},
    )
    found = lake.ask("SELECT variation, facts, clean, crossover, wrong_state, route_drift FROM facts_by_variation")
    assert found == [("candidate", 1, 0, 1, 0, 0), ("control", 2, 1, 1, 1, 0)]


def test_each_flag_has_a_view_of_its_facts_with_a_column_per_metric(lake: _Lake) -> None:
    lake.storage.create_once("contracts/0123456789abcdef.yaml", FLAG_FILE.read_bytes())
    flag = {"flag_key": "support_answer_model_route"}
    lake.publish("facts", {**flag, "metrics": [("resolved", 1.0), ("cost", 0.25)]}, {**flag}, {"flag_key": "other"})
    with lake.open() as connection:
        columns = described(connection, "metrics_support_answer_model_route")
        metrics = ["resolved", "human_correction", "latency", "cost", "reopened"]
        assert list(columns) == [*described(connection, "facts"), *metrics]
        assert columns["cost"] == "DOUBLE"
        rows = connection.execute("SELECT resolved, cost FROM metrics_support_answer_model_route ORDER BY 1").fetchall()
        assert rows == [(1.0, 0.25), (None, None)]


def flag_file(key: str, *metrics: str) -> bytes:
    """Return a flag file; without metrics, the flag has no experiment."""
    flag = f"flag:\n  key: {json.dumps(key)}\n  type: string\n  variations: {{a: m}}\n"
    lines = [
        f"    {json.dumps(name)}: {{event: e, kind: mean, aggregate: count, window: 1h, goal: increase}}\n"
        for name in metrics
    ]
    return (flag + ("experiment:\n  key: e\n  metrics:\n" + "".join(lines) if metrics else "")).encode()


def test_metrics_of_all_versions_have_a_column(lake: _Lake) -> None:
    lake.storage.create_once("contracts/1.yaml", flag_file("f", "m1", "m2"))
    lake.storage.create_once("contracts/2.yaml", flag_file("f", "m2", "m3"))
    with lake.open() as connection:
        assert list(described(connection, "metrics_f"))[-3:] == ["m1", "m2", "m3"]


def route_file(model: str, owner: str = "ai") -> bytes:
    return f"flag:\n  key: f\n  type: string\n  owner: {owner}\n  variations: {{a: {model}}}\n".encode()


def keep(lake: _Lake, text: bytes) -> str:
    """Store a contract as a checkpoint does; return its version."""
    version = hashlib.sha256(text).hexdigest()[:16]
    lake.storage.create_once(f"contracts/{version}.yaml", text)
    return version


def a_lake_of_two_epochs(lake: _Lake) -> list[str]:
    """Write facts of three contract versions; the first and the last have the same route, so the same epoch."""
    versions = [keep(lake, text) for text in (route_file("m"), route_file("n"), route_file("m", owner="other"))]
    used = [(versions[0], NOON), (versions[0], NOON + HOUR), (versions[1], NOON + DAY), (versions[2], NOON + 2 * DAY)]
    for number, (version, start) in enumerate(used):
        row = {"flag_key": "f", "variation": "a", "contract_version": version, "window_start": start, "clean": True}
        lake.publish("facts", {**row, "unit_id": f"u{number}"}, seq=number + 1)
    return versions


def test_facts_of_incompatible_contracts_have_different_epochs(lake: _Lake) -> None:
    a_lake_of_two_epochs(lake)
    found = lake.ask("SELECT unit_id, epoch FROM facts ORDER BY 1")
    assert found == [("u0", 1), ("u1", 1), ("u2", 2), ("u3", 1)]


def test_no_view_counts_facts_of_two_epochs_together(lake: _Lake) -> None:
    a_lake_of_two_epochs(lake)
    found = lake.ask("SELECT flag_key, epoch, variation, facts, clean FROM facts_by_variation")
    assert found == [("f", 1, "a", 3, 3), ("f", 2, "a", 1, 1)]


def test_the_contracts_view_counts_the_facts_of_each_version(lake: _Lake) -> None:
    first, second, third = a_lake_of_two_epochs(lake)
    unused = keep(lake, route_file("later"))
    found = lake.ask("SELECT contract_version, epoch, first_used::VARCHAR, facts, text[:5] FROM contracts")
    assert found == [
        (first, 1, "2026-06-07 12:00:00+00", 2, "flag:"),
        (third, 1, "2026-06-09 12:00:00+00", 1, "flag:"),
        (second, 2, "2026-06-08 12:00:00+00", 1, "flag:"),
        (unused, 3, None, 0, "flag:"),
    ]


def test_epochs_are_numbered_per_flag_in_order_of_their_first_fact(lake: _Lake) -> None:
    late, early = keep(lake, route_file("late")), keep(lake, route_file("early"))
    other = keep(lake, flag_file("g"))
    for number, (version, start) in enumerate([(late, NOON + DAY), (early, NOON), (other, NOON)]):
        lake.publish("facts", {"contract_version": version, "window_start": start}, seq=number + 1)
    found = lake.ask("SELECT contract_version, epoch FROM facts")
    assert set(found) == {(late, 2), (early, 1), (other, 1)}


def test_a_connection_shows_the_facts_from_when_it_was_made(lake: _Lake) -> None:
    version = keep(lake, route_file("m"))
    lake.publish("facts", {"contract_version": version})
    with lake.open() as connection:
        lake.publish("facts", {"contract_version": "0123456789abcdef"}, seq=2)
        lake.list_files()
        assert connection.execute("SELECT epoch FROM facts ORDER BY 1").fetchall() == [(1,)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        ("checkout_v2", "checkout-v2"),
        ("a_b", "a.b", "a b", "a-b"),
        ("checkout", "Checkout", "CHECKOUT"),
        ("é", "É", "e"),
        ("2026_test", '"quoted"', "it's", "表", "select"),
    ],
)
def test_a_new_flag_does_not_take_the_view_name_of_another_flag(lake: _Lake, keys: tuple[str, ...]) -> None:
    """The order of the flags does not matter, because a name depends on its key alone."""
    for number, key in enumerate(keys):
        lake.storage.create_once(f"contracts/{number}.yaml", flag_file(key, "m"))
        lake.publish("facts", {"flag_key": key, "metrics": [("m", float(number))]}, seq=number + 1)
        with lake.open() as connection:
            for before, each in enumerate(keys[: number + 1]):
                view = view_name("metrics", each).replace('"', '""')
                found = connection.execute(f'SELECT flag_key, m FROM "{view}"').fetchall()  # noqa: S608 - own names
                assert found == [(each, float(before))]


@pytest.mark.parametrize("key", ["checkout_v2", "checkout-v2", "a.b", "2026_06_07", "é"])
def test_a_view_has_the_name_of_its_flag(key: str) -> None:
    assert view_name("metrics", key) == f"metrics_{key}"


def test_a_flag_key_with_capital_letters_has_a_unique_view_name() -> None:
    name = view_name("metrics", "newCheckout")
    assert name == "metrics_newCheckout_xfa6add74"
    assert view_name("metrics", name.removeprefix("metrics_").lower()).lower() != name.lower()


def test_a_metric_does_not_take_the_column_of_a_fact_or_of_another_metric(lake: _Lake) -> None:
    lake.storage.create_once("contracts/1.yaml", flag_file("f", "Clean", "metric_clean", "epoch", 'a"b', "it's"))
    with lake.open() as connection:
        columns = list(described(connection, "metrics_f"))
    assert columns[-5:] == ["metric_Clean", "metric_metric_clean", "metric_epoch", 'a"b', "it's"]


def test_metric_names_that_differ_only_in_case_get_distinct_columns(lake: _Lake) -> None:
    """A query for `resolved` must fail once there is `Resolved`, not read the wrong column."""
    lake.storage.create_once("contracts/1.yaml", flag_file("f", "resolved"))
    lake.storage.create_once("contracts/0.yaml", flag_file("f", "Resolved"))
    with lake.open() as connection:
        assert list(described(connection, "metrics_f"))[-2:] == ["Resolved_x5be3c2c8", "resolved_xdc676b42"]


def store_flag(lake: _Lake, *metrics: str, more: str = "", model: str = "n") -> Callable[..., dict[str, Any]]:
    """Store a file of the flag `f`, and return a function that makes its facts."""
    version = keep(lake, flag_file("f", *metrics).replace(b"{a: m}", f"{{a: m, b: {model}}}".encode()) + more.encode())

    def unit(name: str, variation: str, start: int, **row: object) -> dict[str, Any]:
        window = {"window_start": start, "window_end": start + HOUR}
        return {"flag_key": "f", "unit_id": name, "variation": variation, "contract_version": version, **window, **row}

    return unit


def test_a_flag_without_metrics_and_states_has_views_too(lake: _Lake) -> None:
    lake.publish("facts", store_flag(lake)("u", "a", NOON))
    assert lake.ask("SELECT (SELECT count(*) FROM metrics_f), (SELECT count(*) FROM units_f)") == [(1, 1)]


def test_a_returning_unit_counts_once_with_its_first_window_when_only_facts_are_left(lake: _Lake) -> None:
    unit = store_flag(lake, "m")
    lake.commit(0, horizons={"f": Horizon(longest_window=HOUR, events_since=NOON + 2 * DAY)})
    lake.publish("facts", unit("u", "a", NOON + DAY, metrics=[("m", 9.0)], outcomes=1), seq=1)
    lake.publish("facts", unit("u", "a", NOON, metrics=[("m", 1.0)], partition=3, checkpoint=7), seq=2)
    found = lake.ask(
        "SELECT unit_id, variation, epoch_us(window_start), m, answered, partition, checkpoint FROM units_f"
    )
    assert found == [("u", "a", NOON, 1.0, False, 3, 7)]


def test_a_unit_that_saw_both_variations_counts_in_its_first_variation(lake: _Lake) -> None:
    unit = store_flag(lake)
    lake.publish("facts", unit("u", "a", NOON + 1, flags=["crossover"]), unit("u", "b", NOON, flags=["crossover"]))
    assert lake.ask("SELECT variation, crossover FROM units_f") == [("b", True)]


def test_windows_before_the_first_state_and_in_the_canary_do_not_count(lake: _Lake) -> None:
    states = [{"state": "canary", "from": format_time(NOON)}, {"state": "ab", "from": format_time(NOON + DAY)}]
    unit = store_flag(lake, "m", more=f"  states: {json.dumps(states)}\n")
    earlier = unit("w", "b", NOON - HOUR, flags=["wrong_state"]), unit("u", "a", NOON)
    lake.publish("facts", *earlier, unit("u", "b", NOON + DAY), unit("v", "a", NOON + DAY))
    assert lake.ask("SELECT unit_id, variation FROM units_f ORDER BY ALL") == [("u", "b"), ("v", "a")]


def test_a_unit_counts_in_each_epoch_that_it_took_part_in(lake: _Lake) -> None:
    first, second = store_flag(lake), store_flag(lake, model="o")
    for seq, (unit, variation) in enumerate([(first, "a"), (first, "b"), (second, "b")], 1):
        lake.publish("facts", unit("u", variation, NOON + seq * DAY), seq=seq)
    assert lake.ask("SELECT epoch, variation FROM units_f ORDER BY ALL") == [(1, "a"), (2, "b")]


@pytest.mark.slow_variations
@pytest.mark.parametrize("mark", [mark for mark in MARKS_OF_ALL_RELEASES if mark != "wrong_state"])
def test_only_units_that_should_not_have_been_assigned_are_left_out(lake: _Lake, mark: str) -> None:
    unit = store_flag(lake)
    lake.publish("facts", unit("u", "a", NOON, flags=[mark], fallbacks=int(mark == "fallback_contaminated")))
    columns = "fallback, route_drift, crossover, variation_mismatch"
    marks = ["fallback_contaminated", "route_drift", "crossover", "variation_mismatch"]
    assert lake.ask(f"SELECT {columns} FROM units_f") == (  # noqa: S608 - own names
        [tuple(each == mark for each in marks)] if mark in marks else []
    )


def test_a_unit_with_a_failed_call_is_marked(lake: _Lake) -> None:
    unit = store_flag(lake)
    lake.publish("facts", unit("u", "a", NOON, failures=1), unit("v", "a", NOON))
    assert lake.ask("SELECT unit_id, failed FROM units_f ORDER BY ALL") == [("u", True), ("v", False)]


def test_counts_of_a_unit_without_events_are_zero_and_other_metrics_null(lake: _Lake) -> None:
    mean = "    x: {event: e, field: x, kind: mean, aggregate: mean, window: 1h, goal: increase}\n"
    lake.publish("facts", store_flag(lake, "n", more=mean)("u", "a", NOON))
    assert lake.ask("SELECT n, x FROM units_f") == [(0, None)]


def test_the_error_for_a_damaged_contract_names_the_file(lake: _Lake) -> None:
    lake.storage.create_once("contracts/1.yaml", b"flag: [")
    with pytest.raises(DamagedFile, match=r"contracts/1\.yaml was changed"):
        connect(lake.root)


def test_the_manifests_view_shows_the_newest_manifest_of_each_partition(lake: _Lake) -> None:
    segment = segment_of(lake.storage, events({}, {}), stamp())
    lake.commit(1)
    lake.commit(2, watermark=NOON, segments=(segment,), totals={"joined": 7, "late": 1})
    lake.commit(1, partition=11)
    found = lake.ask(
        "SELECT m.partition, seq, watermark::VARCHAR, closed_through, segments, segment_rows, totals['late'] "
        "FROM manifests m ORDER BY 1"
    )
    assert found == [
        (3, 2, "2026-06-07 12:00:00+00", None, 1, 2, 1),
        (11, 1, None, None, 0, 0, None),
    ]


def test_committed_files_that_are_still_unpublished_are_counted(lake: _Lake) -> None:
    (file,) = lake.stage("facts", {})
    lake.commit(files=(file,))
    assert lake.ask("SELECT unpublished FROM manifests") == [(1,)]
    assert lake.ask("SELECT dt::VARCHAR FROM facts") == [("2026-06-07",)]
    lake.storage.copy({file.name: str(file.staged)})
    assert lake.ask("SELECT unpublished FROM manifests") == [(0,)]


def test_a_missing_segment_is_reported_as_damage(lake: _Lake) -> None:
    segment = segment_of(lake.storage, events({}), stamp())
    lake.commit(segments=(segment,))
    lake.storage.delete(segment.name)
    with (
        pytest.raises(DamagedFile, match=r"segments/.* is missing, although manifest 1 names it; restore it"),
        read_with_retries(lake.root, lambda connection: connection.sql("FROM open_events").to_arrow_table()),
    ):
        pass


def test_the_error_for_a_path_without_a_lake_names_the_fix(tmp_path: Path) -> None:
    with pytest.raises(LakeError, match=f"no lake here: {tmp_path}/none/lake.json is missing; set EVIDENCE_LAKE"):
        connect(tmp_path / "none")
    assert not (tmp_path / "none").exists()


def test_a_file_in_place_of_a_lake_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "lake").touch()
    with pytest.raises(StorageUnavailable, match="there is a file where a directory is needed"):
        connect(tmp_path / "lake")


def test_reading_writes_nothing_into_the_lake(lake: _Lake) -> None:
    a_lake_in_use(lake)
    lake.list_files()
    before = {place: place.stat().st_mtime_ns for place in lake.root.rglob("*")}
    lake.ask("SELECT * FROM account")
    assert {place: place.stat().st_mtime_ns for place in lake.root.rglob("*")} == before


def test_each_segment_is_read_with_its_own_dictionaries(lake: _Lake) -> None:
    names = ["a", "b", "c"]
    rows = [events({"variation": name, "offset": number}) for number, name in enumerate(names)]
    lake.commit(segments=tuple(segment_of(lake.storage, own, stamp(seq)) for seq, own in enumerate(rows, 1)))
    assert lake.ask('SELECT variation FROM open_events ORDER BY "offset"') == [(name,) for name in names]


def test_segments_apply_a_filter_on_a_column_that_is_not_selected(lake: _Lake) -> None:
    lake.commit(segments=(segment_of(lake.storage, events(opened(5), opened(6)), stamp()),))
    stored = SegmentRows(lake.storage, take_snapshot(lake.storage))
    segments = LazyDataset(COLUMNS, lambda names, _: stored.read(names))
    rows = segments.scanner(columns=["partition"], filter=pc.field("offset") == 6).to_reader().read_all()
    assert rows.to_pylist() == [{"partition": 3}]


def test_a_changed_segment_is_reported_as_damage(lake: _Lake) -> None:
    segment = segment_of(lake.storage, events({}), stamp())
    lake.commit(segments=(segment,))
    (lake.root / segment.name).write_bytes(bytes(segment.size))
    with (
        pytest.raises(DamagedFile, match=r"^segments/\S+ [^\n]*restore it[^\n]*$"),
        read_with_retries(lake.root, lambda connection: connection.sql("FROM open_events").to_arrow_table()),
    ):
        pass
