"""The metrics of a worker for Prometheus.

Counters change with each fetch, dead letter or checkpoint, never with each event. Gauges are read at each scrape.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import product
from typing import Final, cast, get_args

import prometheus_client
import pyarrow as pa
import pyarrow.compute as pc
from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from contracts.fates import UNJOINED_REASONS
from contracts.flags import ContractBook
from pipeline.telemetry.health import WorkerState, why_not_ready
from pipeline.write.partition_buffer import PartitionBuffer
from pipeline.write.staging import MaintenanceStep
from runtime.monitor import PrometheusMetric
from signals.signal import Signal
from sinks.committing.manifest import Manifest

METRICS: Final[Mapping[str, PrometheusMetric]] = {
    "evidence_ready": PrometheusMetric("gauge", (), "1 while all partitions make progress; see /readyz."),
    "evidence_assigned_partitions": PrometheusMetric("gauge", (), "Partitions that this worker owns."),
    "evidence_topic_partitions": PrometheusMetric(
        "gauge", (), "Partitions per topic; all workers together should own this many."
    ),
    "evidence_outdated_flag_files": PrometheusMetric(
        "gauge", (), "Flag files of this worker that are not used, because another worker has newer ones."
    ),
    "evidence_invalid_flag_files": PrometheusMetric(
        "gauge", ("file",), "1 for a flag file with an error; its last valid version stays in use."
    ),
    "evidence_lossy_topic_settings": PrometheusMetric(
        "gauge",
        ("topic", "setting", "level"),
        "1 for a topic's setting that loses events (`error`) or may do so; see `evidence topics check`.",
    ),
    "evidence_records_total": PrometheusMetric("counter", ("topic",), "Records read."),
    "evidence_events_total": PrometheusMetric("counter", ("flag_key",), "Valid events that name this flag."),
    "evidence_flag_owner_timestamp_seconds": PrometheusMetric(
        "gauge", ("flag_key", "owner"), "The present time. Alerts take a flag's `owner` from its highest value."
    ),
    "evidence_dead_letters_total": PrometheusMetric(
        "counter",
        ("flag_key", "variation", "reason"),
        "Dead letters, by the flag and variation in the record; `other` if no flag file has them.",
    ),
    "evidence_misplaced_total": PrometheusMetric(
        "counter",
        ("partitioner",),
        "Records in the wrong partition, by the partitioner that the producer uses instead of murmur2.",
    ),
    "evidence_odd_fields_total": PrometheusMetric(
        "counter",
        ("flag_key", "event", "field"),
        "Fields of accepted events that were ignored, or that are missing; `evidence doctor` says why.",
    ),
    "evidence_valueless_fields": PrometheusMetric(
        "gauge",
        ("flag_key", "event", "field", "type"),
        "1 for a lost field, attribute or event of the flag file, with its new type, `absent` or `replaced`.",
    ),
    "evidence_unacknowledged_seconds": PrometheusMetric(
        "gauge", (), "Age of the oldest dead letter or copy that no broker has accepted; checkpoints wait for it."
    ),
    "evidence_lag_records": PrometheusMetric("gauge", ("topic", "partition"), "Consumer lag in records."),
    "evidence_lag_seconds": PrometheusMetric(
        "gauge", ("topic", "partition"), "Age of the newest record read; 0 if there are no newer ones."
    ),
    "evidence_uncommitted_records": PrometheusMetric(
        "gauge", ("topic", "partition"), "Records that were read but are not in the lake yet."
    ),
    "evidence_watermark_lag_seconds": PrometheusMetric(
        "gauge", ("partition",), "How far the watermark is behind the clock; no window closes while it is stuck."
    ),
    "evidence_closed_through_timestamp_seconds": PrometheusMetric(
        "gauge", ("partition",), "Event time up to which windows are closed."
    ),
    "evidence_checkpoint_age_seconds": PrometheusMetric(
        "gauge", ("partition",), "How long the oldest uncommitted record has waited for a checkpoint."
    ),
    "evidence_checkpoint_duration_seconds": PrometheusMetric(
        "histogram", ("kind",), "Duration of checkpoints, by whether they closed windows."
    ),
    "evidence_checkpoint_size_bytes": PrometheusMetric(
        "histogram", ("kind",), "Bytes that checkpoints wrote; if they are small, raise EVIDENCE_CHECKPOINT_INTERVAL."
    ),
    "evidence_storage_failures_total": PrometheusMetric(
        "counter", (), "Checkpoints that failed with a storage error; the worker retries them."
    ),
    "evidence_maintenance_failures_total": PrometheusMetric(
        "counter", ("step",), "Failures of `merge`, `archive`, `retention` or `compaction`; the worker retries them."
    ),
    "evidence_fenced_total": PrometheusMetric(
        "counter", (), "Checkpoints that were fenced by another worker; their records are read again."
    ),
    "evidence_open_events": PrometheusMetric(
        "gauge", ("partition",), "Events whose window is not closed yet; they grow with traffic times window length."
    ),
    "evidence_state_bytes": PrometheusMetric("gauge", ("partition",), "Size of the files that the next close reads."),
    "evidence_buffered_bytes": PrometheusMetric(
        "gauge", ("partition",), "Size of the events in memory, limited by EVIDENCE_MAX_BUFFERED_BYTES."
    ),
    "evidence_lake_free_bytes": PrometheusMetric("gauge", (), "Free space on the lake's disk."),
    "evidence_lake_size_bytes": PrometheusMetric("gauge", (), "Size of the lake's disk."),
    "evidence_facts_total": PrometheusMetric("counter", ("flag_key",), "Facts published."),
    "evidence_joined_total": PrometheusMetric("counter", ("flag_key",), "Records in the published facts."),
    "evidence_marked_facts_total": PrometheusMetric(
        "counter", ("flag_key", "mark"), "Facts with this mark; a fact may have several."
    ),
    "evidence_unjoined_total": PrometheusMetric(
        "counter", ("reason",), "Valid records that belong to no fact: late, duplicate and so on."
    ),
    "evidence_late_links": PrometheusMetric(
        "gauge", ("link", "flag_key"), "1 while the relay, or the rules of a flag, are too late to guard it."
    ),
    "evidence_rules_lag_seconds": PrometheusMetric(
        "gauge",
        ("flag_key", "rules"),
        "How far the evaluation of a flag's `window` or `segment` rollback rules is behind the clock.",
    ),
    "evidence_rollback_signal_timestamp_seconds": PrometheusMetric(
        "gauge", ("flag_key", "rule", "variation", "segment", "severity"), "When a rollback signal was last raised."
    ),
    "evidence_rollback_signal_end_timestamp_seconds": PrometheusMetric(
        "gauge",
        ("flag_key", "rule", "variation", "segment", "severity"),
        "When a rollback signal last ended, or 0. The signal is open if it was raised after this time.",
    ),
}

OTHER: Final = "other"
"""The label value for names that no flag file defines. Each distinct label value costs Prometheus memory."""

_LABEL_HEADERS: Final = ("evidence.dlq.flag", "evidence.dlq.variation", "evidence.dlq.reason")

_MAX_ODD_FIELD_SERIES: Final = 500
"""The maximum number of Prometheus series that count ignored or missing event fields.

Their labels come from records, so their number would otherwise be unbounded.
"""

_BUCKETS: Final = {
    "evidence_checkpoint_duration_seconds": (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300),
    "evidence_checkpoint_size_bytes": tuple(float(1 << bits) for bits in range(12, 34, 3)),
}
_US_PER_SECOND: Final = 1_000_000


class WorkerMetrics(Collector):
    """The metrics of one worker. Safe to use from several threads."""

    def __init__(self, topics: Sequence[str], state: Callable[[], WorkerState]) -> None:
        """Define the metrics; each scrape calls `state`."""
        prometheus_client.disable_created_metrics()  # type: ignore[no-untyped-call]  # these series are not used
        self._state = state
        self._dead_letter_counter = lru_cache(self._find_dead_letter_counter)
        self._contracts = ContractBook()
        self._named_fields = set[tuple[str, str, str]]()
        self._signals: dict[tuple[str, ...], tuple[int, int]] = {}
        """By label values: when a rollback signal was last raised, and when a signal last ended, in µs."""
        self._signals_lock = threading.Lock()  # for writers, which replace the dictionary that a scrape may be reading
        self._registry = CollectorRegistry()
        self._counters = {
            name: Counter(name, metric.help, metric.labels, registry=self._registry)
            for name, metric in METRICS.items()
            if metric.kind == "counter"
        }
        self._duration, self._size = (
            Histogram(name, METRICS[name].help, METRICS[name].labels, registry=self._registry, buckets=buckets)
            for name, buckets in _BUCKETS.items()
        )
        # Create the series whose labels are known, so that Prometheus sees their first increase.
        for name, known in (
            ("evidence_records_total", topics),
            ("evidence_misplaced_total", ("crc32", "fnv1a", "unknown")),
            ("evidence_unjoined_total", UNJOINED_REASONS),
            ("evidence_maintenance_failures_total", get_args(MaintenanceStep)),
        ):
            for label in known:
                self.count(name, label, by=0)
        for kind in ("close", "plain"):
            self._duration.labels(kind)
            self._size.labels(kind)
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def exposition(self) -> bytes:
        """Return all metrics in Prometheus's text format. Call this in the worker's event loop."""
        return generate_latest(self._registry)

    # Recording counts and signals

    def count(self, name: str, *labels: str, by: float = 1) -> None:
        """Increase a counter."""
        counter = self._counters[name]
        (counter.labels(*labels) if labels else counter).inc(by)

    def record_signal(self, signal: Signal) -> None:
        """Record the state of a rollback signal, whichever worker raised or ended it.

        Only the latest times are kept, so alerts can take the maximum over all workers, including dead workers.
        """
        rule = f"{signal.rule}:{signal.unusual}" if signal.unusual else signal.rule
        labels = signal.flag_key, rule, signal.variation or "", signal.segment or "", signal.severity
        with self._signals_lock:
            raised, ended = self._signals.get(labels, (0, 0))
            # A late event can raise a signal that is dated before the previous signal ended. Move its time after that
            # end, or alerts would treat the new signal as ended.
            since = signal.time if signal.ended is not None else max(signal.time, ended + _US_PER_SECOND)
            self._signals = self._signals | {labels: (max(raised, since), max(ended, signal.ended or 0))}

    def set_contracts(self, contracts: ContractBook) -> None:
        """Use the flags, variations and owners of the flag files in force as labels."""
        self._contracts = contracts
        self._dead_letter_counter.cache_clear()

        # A close sends its dead letters at once, and Prometheus sees no increase in the first sample of a series.
        for flag_key, contract in contracts.flags.items():
            self.count("evidence_events_total", flag_key, by=0)
            self.count("evidence_joined_total", flag_key, by=0)
            for variation, reason in product([*contract.variations, OTHER], ["late", "no_exposure"]):
                self.count("evidence_dead_letters_total", flag_key, variation, reason, by=0)

    def record_events(self, events: pa.RecordBatch) -> None:
        """Count valid events. Only flags with a flag file have any."""
        for row in events["flag_key"].value_counts().to_pylist():
            self.count("evidence_events_total", row["values"], by=row["counts"])

    def record_dead_letter(self, headers: Iterable[tuple[str, bytes | None]]) -> None:
        """Count a dead letter that a broker accepted, by its headers."""
        texts = dict(headers)
        self._dead_letter_counter(*map(texts.get, _LABEL_HEADERS)).inc()

    def _find_dead_letter_counter(self, *texts: bytes | None) -> Counter:
        """Return the counter for the values of `_LABEL_HEADERS`. Names that no flag file has share a label."""
        key, variation, reason = ((text or b"").decode() for text in texts)
        contract = self._contracts.find(flag_key=key, experiment_key=key)
        flag = contract.flag_key if contract else OTHER
        if contract is None or variation not in contract.variations:
            variation = OTHER
        return self._counters["evidence_dead_letters_total"].labels(flag, variation, reason)

    def record_checkpoint(self, base: Manifest, now: Manifest, unsaved: PartitionBuffer, seconds: float) -> None:
        """Update the metrics for a checkpoint that led from the manifest `base` to the manifest `now`."""
        for partitioner, count in unsaved.misplaced.items():
            self.count("evidence_misplaced_total", partitioner, by=count)
        for (flag, event, name), count in unsaved.odd_fields.items():
            if len(self._named_fields) < _MAX_ODD_FIELD_SERIES:
                self._named_fields.add((flag, event, name))
            known = (flag, event, name) in self._named_fields
            self.count("evidence_odd_fields_total", flag, *((event, name) if known else (OTHER, OTHER)), by=count)
        for reason in UNJOINED_REASONS:
            before, after = (manifest.totals.get(f"unjoined.{reason}", 0) for manifest in (base, now))
            self.count("evidence_unjoined_total", reason, by=after - before)
        kind = "plain" if now.closed_through == base.closed_through else "close"
        self._duration.labels(kind).observe(seconds)
        self._size.labels(kind).observe(_bytes_written(base, now))

    def record_facts(self, facts: pa.Table) -> None:
        """Count the facts of a close, their records and their marks."""
        sums = [(column, "sum") for column in ("exposures", "outcomes", "guardrails")]
        for row in facts.unify_dictionaries().group_by("flag_key").aggregate([([], "count_all"), *sums]).to_pylist():
            records = row["exposures_sum"] + row["outcomes_sum"] + row["guardrails_sum"]
            self.count("evidence_facts_total", row["flag_key"], by=row["count_all"])
            self.count("evidence_joined_total", row["flag_key"], by=records)

        flags = facts["flags"].combine_chunks()
        marked = pa.table(
            {"key": facts["flag_key"].take(pc.list_parent_indices(flags)), "mark": pc.list_flatten(flags)}
        )
        counted = marked.group_by(["key", "mark"]).aggregate([([], "count_all")])
        for row in counted.to_pylist():
            self.count("evidence_marked_facts_total", row["key"], row["mark"], by=row["count_all"])

    # the state at a scrape

    def collect(self) -> Iterator[Metric]:
        """Yield the gauges of the worker's state; values that are not known are left out."""
        families = {
            name: GaugeMetricFamily(name, metric.help, labels=metric.labels)
            for name, metric in METRICS.items()
            if metric.kind == "gauge"
        }

        def add(labels: tuple[str, ...], **values: float | None) -> None:
            for name, value in values.items():
                if value is not None:
                    families[f"evidence_{name}"].add_metric(labels, value)

        worker = self._state()
        now = worker.now
        free, size = worker.disk or (None, None)
        add(
            (),
            ready=not any(why_not_ready(worker)),
            assigned_partitions=len(worker.partitions),
            topic_partitions=worker.topic_partitions,
            outdated_flag_files=worker.outdated_flag_files,
            unacknowledged_seconds=worker.unacknowledged_for / _US_PER_SECOND,
            lake_free_bytes=free,
            lake_size_bytes=size,
        )
        for name, labels in _faults(worker):
            families[name].add_metric(labels, 1)
        for contract in self._contracts:
            add((contract.flag_key, contract.owner or ""), flag_owner_timestamp_seconds=now / _US_PER_SECOND)
        for flag_and_rules, lag in worker.rule_lags.items():
            add(flag_and_rules, rules_lag_seconds=lag / _US_PER_SECOND)
        for owned in worker.partitions:
            number = str(owned.partition.number)
            base = owned.base
            unsaved = owned.partition.unsaved
            watermark = owned.partition.advance(worker.mono)
            closed = base.closed_through
            add(
                (number,),
                watermark_lag_seconds=None if watermark is None else (now - watermark) / _US_PER_SECOND,
                closed_through_timestamp_seconds=None if closed is None else closed / _US_PER_SECOND,
                open_events=base.open_events + unsaved.rows,
                state_bytes=sum(file.size for file in (*base.segments, *base.residue)),
                buffered_bytes=unsaved.size,
                checkpoint_age_seconds=owned.waiting_for(worker.mono) / _US_PER_SECOND,
            )
            for topic in base.topics.values():
                next_offset = owned.partition.next_offsets[topic.name]
                fetches = owned.fetches[topic.name]
                unread = max(fetches.end - next_offset, 0)
                record_time = fetches.record_time
                add(
                    (topic.name, number),
                    lag_records=unread,
                    lag_seconds=max(now - record_time, 0) / _US_PER_SECOND if unread and record_time is not None else 0,
                    uncommitted_records=max(next_offset - topic.next_offset, 0),
                )
        for labels, (raised, ended) in [*self._signals.items()]:  # a thread may add one
            add(
                labels,
                rollback_signal_timestamp_seconds=raised / _US_PER_SECOND,
                rollback_signal_end_timestamp_seconds=ended / _US_PER_SECOND if ended <= now else 0,
            )
        yield from cast("Iterable[Metric]", families.values())


def _faults(worker: WorkerState) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name and labels of each gauge that exists only while its fault does."""
    for file in worker.invalid_flag_files:
        yield "evidence_invalid_flag_files", (file,)
    for problem in worker.lossy_settings:
        yield "evidence_lossy_topic_settings", (problem.topic, problem.setting, problem.severity)
    for link in worker.late_links:
        yield "evidence_late_links", link
    for field, form in worker.lost_fields:
        yield "evidence_valueless_fields", (*field, form)


def _bytes_written(base: Manifest, now: Manifest) -> int:
    """Return the bytes of the files that are new in `now`."""
    live = base.state_file_names()
    new = [file for file in (*now.segments, *now.residue) if file.name not in live]
    return sum(file.size for file in (*new, *now.unpublished_files()))
