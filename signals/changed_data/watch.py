"""Lists the events, fields and attributes that a flag file reads."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple, Self

from contracts.flags import Contract, Metric, is_share
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.conditions import Condition
from contracts.metrics.request_fields import COST_FIELD, LATENCY_FIELD, is_usage
from contracts.metrics.traits import custom_conditions
from contracts.wire.columns import Kind
from contracts.wire.spellings import call_field

Measure = Literal["amount", "duration", "cost", "latency"]
"""How the size of a number is tested. A `cost` is taken per token, and a `latency` only has a lower limit."""


@dataclass(frozen=True, slots=True)
class EventSource:
    """The events of one kind that have one of some names, and meet some conditions."""

    kind: Kind
    names: tuple[str, ...] = ()
    """Empty for exposures."""
    where: tuple[Condition, ...] = ()
    has_calls: bool = False
    """Whether these are the flag's call outcomes."""

    @property
    def title(self) -> str:
        return self.names[0] if self.names else self.kind


EXPOSURES = EventSource("exposure")


class WatchedField(NamedTuple):
    """A field of some events."""

    source: EventSource
    name: str
    use: Literal["value", "condition", "attribute"]
    """A metric's `field`, a field of its `where`, or an attribute of exposures."""


@dataclass(frozen=True)
class DataWatch:
    """What a flag file reads. Versions that read the same have equal watches."""

    flag_key: str
    readers: dict[EventSource | WatchedField, tuple[str, ...]]
    """The names of the metrics that read each source and each field. An exclusion concerns all metrics."""
    measures: dict[WatchedField, Measure]
    """The fields whose size matters."""
    excluded_values: dict[str, tuple[str | None, ...]]
    """By attribute."""

    @classmethod
    def of(cls, contract: Contract) -> Self:
        readers = defaultdict[EventSource | WatchedField, dict[str, None]](dict)
        measures = {}
        for metric in contract.all_metrics:
            for part in metric.parts:
                for watched in _read_by(part, contract.call_event):
                    readers[watched][metric.name] = None
                    if isinstance(watched, WatchedField) and (measure := _measure_of(part, watched)):
                        measures[watched] = measure

        excluded_values = defaultdict[str, tuple[str | None, ...]](tuple)
        for exclusion in contract.excluded_values:
            excluded_values[exclusion.attribute] += (exclusion.value,)
            attribute = WatchedField(EXPOSURES, exclusion.attribute, "attribute")
            readers[attribute] = dict.fromkeys(metric.name for metric in contract.all_metrics)
        return cls(contract.flag_key, {key: (*names,) for key, names in readers.items()}, measures, {**excluded_values})

    @property
    def fields(self) -> list[WatchedField]:
        return [watched for watched in self.readers if isinstance(watched, WatchedField)]

    @property
    def named_sources(self) -> list[EventSource]:
        """The outcomes and guardrails of metrics, without their conditions."""
        return [watched for watched in self.readers if isinstance(watched, EventSource)]

    @property
    def sources(self) -> list[EventSource]:
        """All sources that the tests need."""
        return [*dict.fromkeys([EXPOSURES, *self.named_sources, *(field.source for field in self.fields)])]


def source_of(metric: Metric, call_event: str) -> EventSource:
    """Return the events of a metric that reads no table, without its conditions."""
    kind: Kind = "guardrail" if metric.reads == "guardrail" else "outcome"
    return EventSource(kind, metric.events, has_calls=metric.reads_any([("outcome", call_event)]))


def value_field_of(metric: Metric, call_event: str) -> WatchedField | None:
    source = replace(source_of(metric, call_event), where=metric.where)
    return WatchedField(source, metric.field, "value") if metric.field else None


def _read_by(metric: Metric, call_event: str) -> Iterator[EventSource | WatchedField]:
    if metric.unit:
        yield WatchedField(EXPOSURES, metric.unit, "attribute")
    if metric.table:
        return

    source = source_of(metric, call_event)
    yield source
    yield from (WatchedField(source, condition.field, "condition") for condition in custom_conditions(metric))
    if field := value_field_of(metric, call_event):
        yield field


def _measure_of(metric: Metric, field: WatchedField) -> Measure | None:
    """Return None for a field without a unit that could change, such as a boolean or a count of tokens."""
    if field.use != "value" or is_share(metric) or not aggregate_traits(metric.aggregate).reads_values:
        return None

    standard_name = call_field(field.name)
    if standard_name == COST_FIELD:
        return "cost"
    if standard_name == LATENCY_FIELD and field.source.has_calls:
        return "latency"
    if is_usage(standard_name):
        return None
    return "duration" if metric.measured_in in {"ms", "s", "min", "h"} else "amount"
