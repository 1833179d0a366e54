"""The metrics that a scrape returns."""

from dataclasses import replace
from typing import Final

import pytest
from prometheus_client.parser import text_string_to_metric_families

from contracts.flags import ContractBook
from pipeline.partitions.owned import TopicFetches
from pipeline.telemetry.health import WorkerState
from pipeline.telemetry.metrics import METRICS, WorkerMetrics
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.committing.manifest import SegmentRef
from tests.support.pipeline.lab import HOUR, NOON, TOPICS, Lab, contract, exposure, outcome
from tests.support.pipeline.worker_states import MONO, SECOND, partition, worker
from tests.support.signals.example import SIGNAL

REFUSED: Final = [("evidence.dlq.reason", b"not_json")]


def metrics(state: WorkerState | None = None) -> WorkerMetrics:
    shown = worker(partition()) if state is None else state
    made = WorkerMetrics(tuple(TOPICS), lambda: shown)
    made.set_contracts(ContractBook([contract()]))
    return made


def samples(registry: WorkerMetrics) -> dict[str, float]:
    """Return the values by name and labels."""
    families = text_string_to_metric_families(registry.exposition().decode())
    return {
        "|".join([sample.name, *(sample.labels[name] for name in _order(sample.name, sample.labels))]): sample.value
        for family in families
        for sample in family.samples
    }


def _order(name: str, labels: dict[str, str]) -> list[str]:
    known = METRICS.get(name)  # not of the process and of buckets
    return list(known.labels) if known else sorted(labels)


def test_a_scrape_has_the_defined_metrics_and_no_others() -> None:
    registry = metrics(worker(partition(), rule_lags={("f", "window"): SECOND}))
    registry.record_dead_letter(REFUSED)
    registry.record_signal(SIGNAL)
    lab = Lab()
    _publish_facts(lab, registry)
    families = list(text_string_to_metric_families(registry.exposition().decode()))
    names = {family.name + ("_total" if family.type == "counter" else "") for family in families if family.samples}
    assert {name for name in names if not name.startswith("process_")} == set(METRICS)
    for family in families:
        name = family.name + ("_total" if family.type == "counter" else "")
        if name in METRICS:
            definition = METRICS[name]  # type: ignore[index]
            assert (family.type, family.documentation) == (definition.kind, definition.help)
            labels = set(family.samples[0].labels) - {"le"}
            assert labels == set(definition.labels), name


@pytest.mark.parametrize("name", METRICS)
def test_names_end_in_base_units(name: str) -> None:
    units = ("records", "seconds", "bytes", "events", "partitions", "files", "links", "fields", "settings", "total")
    assert name.endswith(units) or name == "evidence_ready"


def test_a_signal_is_open_while_its_last_end_precedes_its_last_start() -> None:
    registry, labels = metrics(), "route|fallbacks|candidate||severe"

    def continues() -> bool:
        found = samples(registry)
        began, ended = (found[f"evidence_rollback_signal_{name}timestamp_seconds|{labels}"] for name in ("", "end_"))
        return began > ended

    first = SIGNAL.model_copy(update={"time": NOON - 3 * HOUR})
    late = SIGNAL.model_copy(update={"time": NOON - 2 * HOUR})
    states = [first, first.model_copy(update={"ended": NOON - HOUR}), late, late.model_copy(update={"ended": NOON})]
    seen = []
    for signal in states:
        registry.record_signal(signal)
        seen.append(continues())
    assert seen == [True, False, True, False]


def test_counters_with_known_labels_start_at_zero() -> None:
    found = samples(metrics())
    assert found["evidence_records_total|guardrails"] == 0
    assert found["evidence_unjoined_total|late"] == 0
    assert found["evidence_misplaced_total|crc32"] == 0


def test_the_state_becomes_gauges_in_base_units() -> None:
    segment = SegmentRef(
        name="s", rows=5, size=50, crc32=0, min_event_time=NOON, max_event_time=NOON, flags={}, offsets={}
    )
    unsaved = PartitionBuffer(rows=2, size=20, since=MONO - 1_500_000)
    state = partition(3, unsaved, watermark=NOON - HOUR, segments=(segment,), totals={"joined": 25})
    state.partition.next_offsets["outcomes"] = 13
    state.fetches["outcomes"] = TopicFetches(end=15, fetched_at=MONO, record_time=NOON - 90 * SECOND)
    found = samples(metrics(worker(state, unacknowledged_for=4_000_000, disk=(3, 7))))
    assert {name: found[name] for name in found if name.endswith("|outcomes|3")} == {
        "evidence_lag_records|outcomes|3": 2,
        "evidence_lag_seconds|outcomes|3": 90,
        "evidence_uncommitted_records|outcomes|3": 3,
    }
    assert found["evidence_watermark_lag_seconds|3"] == 3_600
    assert found["evidence_open_events|3"] == 7
    assert (found["evidence_state_bytes|3"], found["evidence_buffered_bytes|3"]) == (50, 20)
    assert found["evidence_checkpoint_age_seconds|3"] == 1.5
    assert found["evidence_unacknowledged_seconds"] == 4
    assert (found["evidence_lake_free_bytes"], found["evidence_lake_size_bytes"]) == (3, 7)
    assert (found["evidence_assigned_partitions"], found["evidence_topic_partitions"]) == (1, 12)


@pytest.mark.parametrize(
    ("end", "record_time", "lag"),
    [
        pytest.param(10, NOON - 90 * SECOND, 0, id="all is read"),
        pytest.param(11, NOON - 90 * SECOND, 90, id="one is not read"),
        pytest.param(11, None, 0, id="none is read"),
    ],
)
def test_a_topic_lags_by_the_age_of_its_newest_record_read(end: int, record_time: int | None, lag: int) -> None:
    state = partition()
    state.fetches["outcomes"] = TopicFetches(end, MONO, record_time)
    assert samples(metrics(worker(state)))["evidence_lag_seconds|outcomes|0"] == lag


def test_unknown_values_are_left_out() -> None:
    found = samples(metrics(worker(partition(watermark=None, closed_through=None), disk=None)))
    assert not any(name.startswith(("evidence_watermark", "evidence_closed", "evidence_lake")) for name in found)


def test_a_checkpoint_counts_facts_marks_and_unjoined_events() -> None:
    lab, registry = Lab(), metrics()
    _publish_facts(lab, registry)
    found = samples(registry)
    assert found["evidence_facts_total|route"] == 2
    assert found["evidence_joined_total|route"] == 2
    assert found["evidence_marked_facts_total|route|crossover"] == 2
    assert found["evidence_unjoined_total|no_exposure"] == 1
    assert found["evidence_misplaced_total|crc32"] == 5
    assert found["evidence_odd_fields_total|route|done|status"] == 1
    assert found["evidence_checkpoint_duration_seconds_count|close"] == 1
    assert found["evidence_checkpoint_duration_seconds_sum|close"] == 0.5
    assert found["evidence_checkpoint_size_bytes_count|close"] == 1
    written = sum(len(lab.storage.read(name)) for name in lab.storage.list("tables"))
    live = sum(len(lab.storage.read(name)) for name in lab.storage.list("segments"))
    assert found["evidence_checkpoint_size_bytes_sum|close"] == written + live


def test_the_number_of_prometheus_series_for_ignored_fields_is_limited() -> None:
    registry, lab = metrics(), Lab()
    writer = lab.writer()
    base, unsaved = writer.base, lab.checkpoint(writer, close=False)
    many = {("route", "done", f"field {number}"): 2 for number in range(600)}
    for _ in range(2):
        registry.record_checkpoint(base, writer.base, replace(unsaved, odd_fields=many), 0.5)
    found = samples(registry)
    assert found["evidence_odd_fields_total|route|done|field 7"] == 4
    assert found["evidence_odd_fields_total|route|other|other"] == 400


def test_counters_accumulate_increments() -> None:
    registry = metrics()
    registry.count("evidence_records_total", "outcomes", by=500)
    registry.count("evidence_storage_failures_total")
    found = samples(registry)
    assert found["evidence_records_total|outcomes"] == 500
    assert (found["evidence_storage_failures_total"], found["evidence_fenced_total"]) == (1, 0)


@pytest.mark.parametrize(
    ("flag", "variation", "labels"),
    [
        pytest.param("route", "candidate", "route|candidate", id="known"),
        pytest.param("route", "canddiate", "route|other", id="unknown variation"),
        pytest.param("route_test", "candidate", "route|candidate", id="experiment"),
        pytest.param("rout", "candidate", "other|other", id="unknown flag"),
        pytest.param(None, None, "other|other", id="no flag"),
    ],
)
def test_dead_letters_have_only_labels_from_flag_files(flag: str | None, variation: str | None, labels: str) -> None:
    """Each label value costs memory, and a record may name any flag."""
    registry = metrics()
    names = {"evidence.dlq.flag": flag, "evidence.dlq.variation": variation, "evidence.dlq.reason": "too_large"}
    registry.record_dead_letter([(name, value.encode()) for name, value in names.items() if value])
    assert {name: value for name, value in samples(registry).items() if "too_large" in name} == {
        f"evidence_dead_letters_total|{labels}|too_large": 1
    }


def test_a_flag_has_its_owner_and_its_counters_before_its_first_record() -> None:
    found = samples(metrics())
    assert found["evidence_flag_owner_timestamp_seconds|route|ai_platform"] > 0
    assert found["evidence_events_total|route"] == found["evidence_dead_letters_total|route|control|late"] == 0


def _publish_facts(lab: Lab, registry: WorkerMetrics) -> None:
    """Make a checkpoint with a close: two crossover facts, an outcome without exposure, and an invalid record."""
    lab.publish("exposures", exposure("u1", 0), exposure("u1", 0, "candidate"), exposure("u9", 90))
    lab.publish("outcomes", outcome("u2", 0, status="open"), b"{")
    writer = lab.writer()
    lab.read_all(writer)
    base = writer.base
    unsaved = lab.checkpoint(writer, close=True)
    registry.record_checkpoint(base, writer.base, replace(unsaved, misplaced={"crc32": 5}), 0.5)
    for table in lab.published:
        registry.record_facts(table)
