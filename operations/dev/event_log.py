"""Describes arriving records: each new kind of event with its metrics, and each refusal with its fix."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from contracts.durations import Instant
from contracts.events import HEARTBEAT_EVENT, UNASSIGNED_EVENT
from contracts.flag_files.model_names import model_name_fix
from contracts.flags import ContractBook, Metric
from contracts.records import Record
from contracts.text.formatting import count_of, noun_for
from contracts.times import to_microseconds
from contracts.wire.columns import Kind
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from pipeline.validate.decoder import BatchDecoder
from readout.format import join_names
from runtime.settings import Settings

_FIXES: Final[Mapping[str, str]] = {
    "unknown_flag": "Correct flagKey, or add a flag file with evidence init.",
    "unknown_variation": "Correct the variation in your service, or add it to the flag file.",
    "schema_violation": "Correct that field; evidence contracts schema lists all fields.",
    "not_json": "Publish each event as one JSON object in UTF-8.",
    "bad_framing": "Publish one event per record, as plain JSON.",
    "tombstone": "Do not publish null values.",
    "too_large": "Publish smaller events, without prompts and answers.",
    "future_timestamp": "Correct the service's clock, or the time zone of its timestamps.",
    "internal": "Report this as a defect.",
}


class EventLog:
    """Reads records with the worker's decoder, under one version of the flag files."""

    def __init__(self, book: ContractBook, settings: Settings) -> None:
        self.book = book
        self._decoder = BatchDecoder(book, settings.max_value_bytes, settings.max_future)
        self._described: set[str] = set()
        self._fields = defaultdict[str, dict[str, float]](dict)  # by event
        self._refusals = Counter[tuple[str, str]]()

    def describe(self, kind: Kind, records: Sequence[Record], now: Instant) -> Iterator[str]:
        """Yield a line for each new kind of event. A repeated refusal gets another line at 10, 100, … records."""
        batch = self._decoder.decode(kind, kind, records, now)
        for event in [*batch.events.to_pylist(), *batch.unit_events.to_pylist()]:
            line = self._describe_exposure(event) if kind == "exposure" else self._describe_metric_event(kind, event)
            if line not in self._described and event["event"] != HEARTBEAT_EVENT:
                self._described.add(line)
                yield line

        for refusal in batch.refused:
            self._refusals[kind, refusal.message] += 1
            count = self._refusals[kind, refusal.message]
            if str(count).rstrip("0") == "1":  # 1, 10, 100, …
                records_text = count_of(count, kind)
                yield f"Rejected {records_text} ({refusal.reason}): {refusal.message}. {_FIXES[refusal.reason]}"

    def _describe_exposure(self, event: Mapping[str, Any]) -> str:
        """Return a line about an exposure: that it is too old, or which model answered, or why none did."""
        subject = f"{event['flag_key']}: exposures of {event['variation']}"
        age = to_microseconds(event["record_time"]) - to_microseconds(event["event_time"])
        if age >= self.book.flags[event["flag_key"]].window_us:
            subject += f", dated {event['event_time']:%Y-%m-%d}"
            return f"{subject}. Their fact window has ended, so outcomes without a timestamp do not join them."
        if event["failed"] or event["cancelled"]:
            return f"{subject}, {'failed' if event['failed'] else 'cancelled'}."

        model = event["model_route"]
        route = self.book.flags[event["flag_key"]].variations[event["variation"]]
        if event["fallback_used"]:
            return f"{subject}, answered by a fallback."
        if model and not route.accepts_model(model):
            return f"{subject}, answered by {model}. The flag file expects {route.model_route}. {model_name_fix(model)}"
        return f"{subject}, answered by {model or 'an unnamed model'}."

    def _describe_metric_event(self, kind: Kind, event: Mapping[str, Any]) -> str:
        """Return a line about an outcome or guardrail: which metrics read it, and which of their fields it lacks."""
        name = event["guardrail"] or event["event"]
        subject = f"{event['flag_key'] or 'Without a flag'}: {kind} {name}"
        metrics = [metric for metric in self._metrics_of(event["flag_key"]) if metric.reads == kind]
        readers = [metric for metric in metrics if name in metric.events]
        if not readers and name == UNASSIGNED_EVENT:
            return "Without a flag: requests, which only the exported tables count."
        if readers and UNASSIGNED_ATTRIBUTE in dict(event["attributes"] or ()):
            subject += " of a run without an assignment"
            readers = [metric for metric in readers if metric.about == "unit"]
            if not readers:
                return f"{subject}, which counts only if an exposure has its request ID."
        if not readers:
            expected = dict.fromkeys(event for metric in metrics for event in metric.events)
            return f"{subject}, read by no metric." + (f" Metrics read {join_names(expected)}." if expected else "")

        # A field counts as present if any such event has had it. A single event may lack it: a failed request, for
        # example, has no cost.
        fields = self._fields[subject]
        fields.update(dict(event["values"] or ()))
        metrics_with_value = [metric.name for metric in readers if metric.read(fields) is not None]
        lacking = dict.fromkeys(f"the field {metric.field}" for metric in readers if metric.read(fields) is None)
        named = f"the {noun_for(len(metrics_with_value), 'metric')} {join_names(metrics_with_value)}"
        line = f"{subject}, read by {named if metrics_with_value else 'no metric'}."
        return f"{line} It lacks {join_names(lacking)}." if lacking else line

    def _metrics_of(self, flag_key: str) -> Iterator[Metric]:
        """Yield the metrics of a flag, or of all flags if `flag_key` is empty."""
        for contract in [self.book.flags[flag_key]] if flag_key else self.book:
            yield from contract.plain_metrics
