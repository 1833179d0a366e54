"""`evidence status`: what counts as a problem, and the text on the screen."""

import io
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import msgspec
import pytest
from rich.console import Console

from cli.status import render_status, watch_status
from contracts.errors import ContractError, TopicsUnfit
from contracts.records import TopicOffsets
from contracts.times import to_microseconds
from operations.status import (
    PartitionStatus,
    PipelineBlocker,
    PipelineStatus,
    RefusedCount,
    blockers,
    clock_risks,
    disk_blockers,
    export_risks,
    future_blockers,
    health_blockers,
    partition_states,
    read_status,
    unconfirmed_time,
)
from pipeline.read.continuity import check_continuity
from pipeline.write.checkpoint import first_manifest
from runtime.settings import Settings
from signals.responses import MAX_STRAY_REQUESTS, RollbackRecord
from signals.store import SignalStore
from sinks.committing.lineage import Lineage, open_lake
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import ConfirmedTime
from sinks.exports import TablesExport
from sinks.forget_journals import Journal, JournalFiles
from sinks.guard_chain import ChainRecords, assess_health
from sinks.pipeline_health import PipelineHealth
from sinks.storage import LocalStorage
from sinks.worker_reports import RulesReport
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.pipeline.lab import FLAG, HOUR, NOON, TOPICS, Lab, exposure, outcome
from tests.support.pipeline.reports import worker_report
from tests.support.pipeline.worker_states import MINUTE, SECOND
from tests.support.readout.releases import Play, at
from tests.support.signals.example import SIGNAL

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def manifest() -> Manifest:
    """Give the manifest of a partition that read three records, one of them refused, at noon."""
    lab = Lab()
    lab.publish("exposures", exposure("u1", 0), exposure("u2", 1))
    lab.publish("outcomes", b"{")
    writer = lab.writer()
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    return writer.base


def topics(topic_id: str = "", **end: int) -> dict[str, TopicOffsets]:
    """Return the topics of the lab, each with one partition that ends there."""
    return {name: TopicOffsets(topic_id or name, 1, {0: 0}, {0: end.get(name, 0)}) for name in TOPICS}


READ: Final = topics(exposures=2, outcomes=1)


def state(manifest: Manifest | None, ends: Mapping[str, TopicOffsets] = READ, health=()) -> PartitionStatus:
    [found] = partition_states({0: manifest} if manifest else {}, ends, health)
    return found


def health_at(now, *rules):
    """Return the health of a worker that has last reported at noon."""
    return assess_health(ChainRecords([worker_report(NOON, rules=rules)]), now)


def test_a_partition_read_to_its_end_has_no_lag(manifest: Manifest) -> None:
    found = state(manifest)
    assert (found.state, found.lag) == ("moves", {"exposures": 0, "outcomes": 0, "guardrails": 0})


def test_the_lag_counts_records_that_are_not_in_the_lake(manifest: Manifest) -> None:
    found = state(manifest, topics(exposures=5, outcomes=1, guardrails=4))
    assert (found.state, found.lag) == ("moves", {"exposures": 3, "outcomes": 0, "guardrails": 4})


def test_a_partition_is_stuck_when_the_pages_say_that_its_worker_is_missing(manifest: Manifest) -> None:
    healthy, missing = health_at(NOON + 150 * SECOND), health_at(NOON + 151 * SECOND)
    assert [state(manifest, READ, health.partitions[:1]).state for health in (healthy, missing)] == ["moves", "stuck"]

    assert [*health_blockers(healthy, [])] == []
    [problem] = health_blockers(missing, [])
    assert problem.text.startswith("No worker is running. Records since 7 Jun, 12:00 UTC may be missing")


def test_after_a_clean_stop_the_status_waits_for_a_worker_as_the_page_does(manifest: Manifest) -> None:
    stopped = assess_health(ChainRecords([worker_report(NOON, status="stopped")]), NOON + SECOND)
    assert shown(status(state(manifest), health=stopped))[0].startswith("○ Waiting for a worker")
    assert shown(status(state(manifest), health=health_at(NOON + SECOND)))[0] == "✓ 1 of 1 partition is healthy"


def test_without_any_report_the_status_is_not_healthy_and_waiting_records_are_a_problem(manifest: Manifest) -> None:
    assert shown(status(state(manifest), health=PipelineHealth()))[0].startswith("○ No worker has reported")
    assert [*health_blockers(PipelineHealth(), [state(manifest)])] == []

    [problem] = health_blockers(PipelineHealth(), [state(manifest, topics(exposures=3, outcomes=1))])
    assert problem.text == "No worker has reported, and 1 record waits."


def test_a_partition_without_a_checkpoint_is_new() -> None:
    found = state(None, topics(exposures=5))
    assert (found.state, found.checkpoint, found.lag["exposures"]) == ("new", None, 5)


def test_without_brokers_the_lag_is_not_known(manifest: Manifest) -> None:
    found = state(manifest, {})
    assert (found.lag, found.state) == ({}, "moves")


def test_partition_figures_come_from_the_manifest(manifest: Manifest) -> None:
    found = state(manifest)
    assert (found.checkpoint, found.committed_at, found.open_events) == (1, NOON, 2)
    assert found.state_bytes == sum(segment.size for segment in manifest.segments) > 0


def test_status_reports_topics_with_the_same_names_on_another_cluster(manifest: Manifest) -> None:
    elsewhere = topics("another", exposures=900)
    with pytest.raises(TopicsUnfit) as refusal:
        check_continuity(manifest, elsewhere, manifest.lake_id)
    [problem] = blockers([refusal.value], [], elsewhere, [])
    assert problem.text.startswith("Workers cannot start: topic exposures was deleted and recreated, or is on another")
    assert problem.fix.endswith("evidence topics adopt")
    assert state(manifest, elsewhere).lag == {}, "their offsets say nothing about this lake"
    assert list(blockers([], TOPICS, READ, [])) == []


def test_status_reports_a_missing_topic() -> None:
    assert list(blockers([], [*TOPICS, "outcomes.dlq"], READ, [])) == [
        PipelineBlocker("The topic outcomes.dlq does not exist.", "evidence topics create")
    ]


def test_status_reports_an_invalid_flag_file() -> None:
    wrong = ContractError("flags/a.yaml", 7, "flag.key", "is missing; add it")
    [problem] = blockers([], [], {}, [wrong])
    assert problem.text.startswith("flags/a.yaml:7: flag.key: is missing; add it. Workers use the last valid version")
    assert problem.fix.endswith("evidence contracts check flags/a.yaml")


@pytest.mark.slow
def test_refused_records_are_named_by_flag_owner_and_reason(tmp_path: Path) -> None:
    lab = lab_on_disk(tmp_path / "lake")
    writer = lab.writer()
    lab.publish("outcomes", *[outcome("u1", 1, eventId=[7])] * 2, outcome("u1", 1, flagKey="other"), b"{")
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    (tmp_path / "route.yaml").write_text(FLAG)
    settings = Settings(bootstrap_servers="127.0.0.1:1", lake=tmp_path / "lake", flags=tmp_path)
    assert read_status(settings, NOON + MINUTE).refused == [
        RefusedCount("route", "ai_platform", "schema_violation", 2),
        RefusedCount("other", None, "unknown_flag", 1),
        RefusedCount(None, None, "not_json", 1),
    ]


def test_an_unfinished_deletion_is_a_risk(tmp_path: Path) -> None:
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    settings = Settings(bootstrap_servers="127.0.0.1:1", lake=tmp_path, flags=tmp_path)
    JournalFiles(storage, "request").save(Journal(b"key", {"chat_1"}))
    assert read_status(settings, NOON).risks[0].fix.endswith("evidence forget")


def status(*partitions: PartitionStatus, **changes: Any) -> PipelineStatus:  # any of its fields
    fields: dict[str, Any] = {
        "now": NOON + MINUTE,
        "lake": "lake",
        "lake_id": "1",
        "group": "evidence",
        "brokers": "localhost:9092",
        "partitions": partitions,
        "refused": [],
        "problems": [],
        "totals": {},
        "health": PipelineHealth("healthy"),
    }
    return PipelineStatus(**(fields | changes))


def shown(one: PipelineStatus) -> list[str]:
    console = Console(width=100, file=io.StringIO())
    console.print(render_status(one))
    assert isinstance(console.file, io.StringIO)
    return [line.rstrip() for line in console.file.getvalue().splitlines()]


def test_the_status_of_a_healthy_pipeline_is_a_few_lines(manifest: Manifest) -> None:
    totals = manifest.totals | {"facts": 7_701}
    assert shown(status(state(manifest, topics(exposures=1_002, outcomes=1)), totals=totals)) == [
        "✓ 1 of 1 partition is healthy",
        "",
        "consumer lag      1,000 in exposures, 0 in outcomes, 0 in guardrails",
        "last checkpoint   1 minute ago",
        "facts             7,701",
        "open events       2",
        "lake              lake, group evidence, brokers localhost:9092",
    ]


def test_status_before_the_first_checkpoint_does_not_assume_a_running_worker() -> None:
    assert shown(status(state(None, topics(exposures=5))))[:4] == [
        "○ No checkpoint yet; workers save records within EVIDENCE_CHECKPOINT_INTERVAL",
        "  → evidence worker, if no worker is running",
        "",
        "consumer lag   5 in exposures, 0 in outcomes, 0 in guardrails",
    ]


def test_a_problem_comes_first_with_the_command_that_fixes_it(manifest: Manifest) -> None:
    one = status(
        state(manifest), problems=[PipelineBlocker("The topic x.dlq does not exist.", "evidence topics create")]
    )
    assert not one.fine
    assert shown(one)[:4] == [
        "✗ Needs attention",
        "",
        "The topic x.dlq does not exist.",
        "  → evidence topics create",
    ]


@pytest.mark.slow
def test_an_open_severe_signal_is_shown_first_and_makes_the_status_unhealthy(
    manifest: Manifest, tmp_path: Path
) -> None:
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    store = SignalStore(storage)
    ended = SIGNAL.model_copy(update={"id": "1", "time": NOON - HOUR})
    missing = {"id": "2", "rule": "silence", "severity": "warning", "summary": "no outcomes"}
    store.add(ended)
    store.end(ended.model_copy(update={"ended": NOON - MINUTE}))
    for each in (missing, {}):
        store.add(SIGNAL.model_copy(update={"time": NOON, **each}))
    found = read_status(Settings(bootstrap_servers="127.0.0.1:1", lake=tmp_path, flags=tmp_path), NOON + MINUTE)
    one = status(state(manifest), harm=found.harm)
    assert not one.fine
    assert status(state(manifest), harm=found.harm[1:]).fine, "nobody knows of any harm"
    assert shown(one)[:9] == [
        "✗ Harm continues  route",
        "9 % of 1,000 units got a fallback",
        f"  → evidence signals {SIGNAL.id[:8]}, for 1 minute",
        "",
        "! Warning  route",
        "no outcomes",
        "  → evidence signals 2, for 1 minute",
        "",
        "The pipeline works: 1 of 1 partition is healthy",
    ]


def test_refused_records_are_listed_with_the_owner_of_their_flag(manifest: Manifest) -> None:
    refused = [RefusedCount("route", "ai_platform", "schema_violation", 1_200), RefusedCount(None, None, "not_json", 3)]
    one = status(state(manifest), refused=refused)
    assert one.fine, "they block nothing"
    assert shown(one)[2:6] == [
        "Rejected in the last hour",
        "  1,200   route           schema_violation   owner ai_platform",
        "      3   no flag named   not_json",
        "  → evidence dlq ls --since 1h, for the records that are not replayed yet",
    ]


def test_a_long_flag_key_is_wrapped(manifest: Manifest) -> None:
    flag = "search_ranking_retrieval_profile_of_europe_v2"
    one = status(state(manifest), refused=[RefusedCount(flag, "search_platform_europe", "unknown_variation", 1)])
    cells = [line[6:].split(maxsplit=1)[0] for line in shown(one)[3:5]]
    assert "".join(cells) == flag


def test_the_status_fits_on_one_screen(manifest: Manifest) -> None:
    refused = [RefusedCount(f"flag-{number}", None, "not_json", 1) for number in range(100)]
    problems = [PipelineBlocker("Something is wrong.", "fix it")] * 3
    assert len(shown(status(*[state(manifest)] * 100, refused=refused, problems=problems))) < 30


def test_watching_refreshes_until_it_is_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lake gets its first checkpoint while it is watched, without a broker."""
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    monkeypatch.setattr("operations.status.TIMEOUT_S", 0.1)
    looks = iter((True, True, False))

    def keep_watching() -> bool:
        if Lineage(storage, 0).newest() is None:
            Lineage(storage, 0).commit(first_manifest(partition=0, lake_id="lake", group="g", version="1", topics={}))
        return next(looks)

    console = Console(file=io.StringIO(), force_terminal=True, width=160, height=40)
    found = watch_status(Settings(bootstrap_servers="127.0.0.1:1", lake=tmp_path), console, 0, keep_watching)
    assert not found.reachable
    assert [partition.state for partition in found.partitions] == ["moves"]
    assert isinstance(console.file, io.StringIO)
    assert "No Kafka broker answers at 127.0.0.1:1" in console.file.getvalue()


def test_the_screen_says_through_which_time_each_flag_is_guarded(manifest: Manifest) -> None:
    health = health_at(
        NOON,
        RulesReport("a", "window", NOON - MINUTE, since=0),
        RulesReport("b", "window", NOON - HOUR, since=0),
        RulesReport("c", "window", None, since=NOON, problem="cannot evaluate the rule slow of c: a bug"),
    )
    text = " ".join(shown(status(state(manifest), now=NOON, health=health, problems=[*health_blockers(health, [])])))
    text = " ".join(text.split())
    assert "The rollback rules of b are not evaluated. Harm since 7 Jun, 11:00 UTC" in text
    assert "A rollback rule fails c cannot evaluate the rule slow of c: a bug" in text
    assert "flags guarded through not known yet: c 1 hour ago: b 1 minute ago: a" in text


@pytest.mark.parametrize(("free", "is_full"), [(0, True), (20 * 10**6, True), (10**9, False)])
def test_a_full_disk_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, free: int, is_full) -> None:
    assert [*disk_blockers("s3://bucket/lake")] == []
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free, total=10**12))
    assert ["disk is full" in blocker.text for blocker in disk_blockers(str(tmp_path))] == [True] * is_full


@pytest.mark.slow
@pytest.mark.parametrize("variation", ["candidate", None])
def test_a_verified_rollback_ends_the_harm_until_the_variation_is_restarted(manifest, tmp_path, variation):
    play = Play(tmp_path / "lake")
    (tmp_path / "route.yaml").write_text(play.contract().text)
    SignalStore(play.storage).add(SIGNAL.model_copy(update={"time": to_microseconds(at(0)), "variation": variation}))

    def status_after(rollback_status, minute):
        times = {"changed_at": at(0), "status_at": at(minute / 1440)}
        record = RollbackRecord(signal_id=SIGNAL.id, variation=variation, status=rollback_status, detail="", **times)
        play.storage.replace(record.file_name, msgspec.json.encode(record))
        settings = Settings(bootstrap_servers="127.0.0.1:1", lake=play.root, flags=tmp_path / "route.yaml")
        found = read_status(settings, to_microseconds(at(0)) + 10 * MINUTE)
        return status(state(manifest), harm=found.harm, rolled_back=found.rolled_back, now=found.now)

    assert shown(status_after("changed", 0))[0] == "✗ Harm continues  route"
    verified = status_after("rolled_back", 1)
    assert (shown(verified)[0], verified.fine) == ("✓ Rolled back 10 minutes ago, verified  route", True)

    for number in range(MAX_STRAY_REQUESTS):
        play.expose(4 / 1440, f"stray {number}", "candidate")
    play.work()
    assert status_after("rolled_back", 1).fine

    play.expose(5 / 1440, "after the restart", "candidate")
    play.work()
    assert shown(status_after("rolled_back", 1))[0] == "✗ Harm continues  route"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accepted", "rejected", "closes", "first_line"),
    [
        (70, 30, False, "! 30% of outcomes are rejected  route, 30 in 10 minutes"),
        (70, 30, True, "! 30% of outcomes are rejected  route, 30 in 10 minutes"),
        (495, 5, False, "! 1% of outcomes are rejected  route, 5 in 10 minutes"),
        (496, 5, False, "✓ 1 of 1 partition is healthy"),
        (6, 4, False, "✓ 1 of 1 partition is healthy"),
    ],
)
def test_a_notable_share_of_rejected_records_comes_first(  # noqa: PLR0917
    manifest, tmp_path, monkeypatch, accepted, rejected, closes, first_line
):
    monkeypatch.setattr("operations.status.TIMEOUT_S", 0.01)
    lab = lab_on_disk(tmp_path / "lake")
    lab.publish("exposures", *(exposure(f"u{number}", 1) for number in range(200)))
    lab.publish("outcomes", *[outcome("u1", 1, "canddate")] * rejected)
    lab.publish("outcomes", *(outcome(f"u{number}", 1) for number in range(accepted)))
    lab.checkpoint(lab.reader(), close=closes, everything=closes)

    settings = Settings(bootstrap_servers="127.0.0.1:1", lake=tmp_path / "lake", flags=tmp_path / "none")
    found = status(state(manifest), rejected_shares=read_status(settings, NOON + MINUTE).rejected_shares)
    assert (shown(found)[0], found.fine) == (first_line, True)
    assert read_status(settings, NOON + 11 * MINUTE).rejected_shares == []


def test_times_in_the_future_are_a_problem(manifest: Manifest) -> None:
    def problems(**times):
        return [problem.text for problem in future_blockers([manifest.model_copy(update=times)], NOON, MINUTE)]

    assert problems(watermark=NOON + 24 * HOUR, expired_before=NOON) == []
    assert problems(watermark=NOON + 72 * HOUR)[0].startswith("The watermark of 1 partition is 3 days in the future.")
    assert problems(expired_before=NOON + 72 * HOUR)[0].startswith("The retention cutoff of 1 partition is 3 days in")


def test_an_unconfirmed_clock_is_shown_and_is_a_risk_only_if_this_machine_contradicts_it(manifest) -> None:
    assert unconfirmed_time(None) == unconfirmed_time(ConfirmedTime(NOON, NOON + 24 * HOUR)) == 0
    confirmed = ConfirmedTime(NOON, NOON + 72 * HOUR)
    lines = shown(status(state(manifest), unconfirmed_time=unconfirmed_time(confirmed)))
    assert any("3 days of a pause or a fast clock" in line for line in lines)

    assert [*clock_risks(None, NOON), *clock_risks(confirmed, NOON + 48 * HOUR)] == []
    [risk] = clock_risks(confirmed, NOON)
    assert risk.text == "The last worker's clock was 3 days ahead of this machine's."


@pytest.mark.parametrize(
    ("changes", "activity", "warning"),
    [
        ({}, "", None),
        ({"delay": 15 * MINUTE}, "", None),
        ({"complete_through": NOON - 20 * HOUR, "events_through": NOON - MINUTE}, "", None),
        ({"delay": 20 * MINUTE}, "", "is 20 minutes behind."),
        ({"problem": "the disk is full; free some space"}, "", "fails: the disk is full."),
        ({"seen_at": NOON - 9 * MINUTE}, ", no export runs", "has been silent for 10 minutes."),
        ({"seen_at": NOON - HOUR, "has_stopped": True}, ", no export runs", None),
        ({"seen_at": NOON - HOUR, "every": None}, ", no export runs", None),
    ],
)
def test_an_export_has_a_line_and_warns_only_if_it_should_be_current(manifest, changes, activity, warning) -> None:
    export = msgspec.structs.replace(TablesExport("/bi", "parquet", NOON, NOON - MINUTE, 5 * MINUTE), **changes)
    found = status(state(manifest), exports=[export], risks=[*export_risks([export], NOON + MINUTE)])
    lines = [" ".join(line.split()) for line in shown(found)]

    assert f"tables /bi: events up to 2 minutes ago{activity}" in lines
    assert (f"failed: {export.problem}" in lines) == bool(export.problem)
    assert [line for line in lines if line.startswith("!")] == ([f"! The export to /bi {warning}"] if warning else [])
    assert found.fine
