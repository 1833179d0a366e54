"""Finds since when the lake has the fields that a metric reads.

Workers store a text only once a flag file names it. So a field that is absent from an earlier event is unknown, and
neither `not`, `null` nor `default` may take it for absent. For example, `where: {status: {not: escalated}}` is added on
day 5. Only the units that enter from then on have a value.

Numbers and attributes are stored anyway. If an earlier event has the field in such a form, the metric lacks nothing.
The exception is `null` on a field that also has texts: an earlier `"error": 429` was stored, but "timeout" was not.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.durations import Instant
from contracts.flags import Contract, Metric
from contracts.metrics.traits import custom_conditions
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.conditions import in_entries, number_sql
from unit_metrics.lake.templates import render
from unit_metrics.tasks.reader import SnapshotReader

_VERSION_SPANS: Final = """
    SELECT contract_version, epoch_us(min(event_time)), epoch_us(max(event_time)) + 1
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'exposure' AND contract_version IS NOT NULL
    GROUP BY ALL
"""


class UnstoredField(NamedTuple):
    """A field that is unknown for the units that entered before a time."""

    until: Instant
    name: str


class AddedField(NamedTuple):
    """A field whose absence from an event matters to a metric, and which some versions of the flag file do not name."""

    name: str
    may_be_number: bool
    unaware: list[Contract]
    """These versions."""
    needs_any_text: bool = False
    """Whether every text would count differently than an absent field, as with `null`."""


def find_added_fields(metric: Metric, versions: Iterable[Contract]) -> list[AddedField]:
    """Return the fields of a metric's `where` and `default` that are new to any of these versions."""
    return [] if metric.table else [field for field in _list_fields(metric, [*versions]) if field.unaware]


def find_unstored_field(
    reader: SnapshotReader, metric: Metric, used: Mapping[Contract, TimeSpan]
) -> UnstoredField | None:
    """Return the field of a metric that the lake lacks for longest. `used` has the span of each version's exposures."""
    fields = (_check_field(reader, metric, field, used) for field in find_added_fields(metric, used))
    return max(filter(None, fields), default=None)


def find_stored_since(
    reader: SnapshotReader, versions: Sequence[Contract], metrics: Mapping[str, Metric]
) -> dict[str, Instant]:
    """Return from when on metrics have values, if workers did not store one of their fields before."""
    if not any(find_added_fields(metric, versions) for metric in metrics.values()):
        return {}
    rows = reader.undivided.query(_VERSION_SPANS, {"flag_key": versions[-1].flag_key})
    by_version = {contract.version: contract for contract in versions}
    used = {by_version[version]: TimeSpan(since, until) for version, since, until in rows}
    fields = {name: find_unstored_field(reader, metric, used) for name, metric in metrics.items()}
    return {name: field.until for name, field in fields.items() if field}


def _list_fields(metric: Metric, versions: list[Contract]) -> Iterator[AddedField]:
    for condition in custom_conditions(metric):
        unaware = [version for version in versions if condition.field not in version.named_fields]
        may_be_number = len(condition.quoted_numbers) == len(condition.texts)
        yield AddedField(condition.field, may_be_number, unaware, needs_any_text=condition.has_null)

    if metric.field and metric.default is not None:
        unaware = [version for version in versions if not _reads_field(version, metric)]
        yield AddedField(metric.field, may_be_number=True, unaware=unaware)


def _reads_field(version: Contract, metric: Metric) -> bool:
    return any((other.event, other.field) == (metric.event, metric.field) for other in version.outcome_metrics)


def _check_field(
    reader: SnapshotReader, metric: Metric, field: AddedField, used: Mapping[Contract, TimeSpan]
) -> UnstoredField | None:
    """Return until when a field is unknown; None if no earlier event lacks it, or one shows that it was stored."""
    until = max(used[version].until for version in field.unaware)
    next_exposure = min((span.since for span in used.values() if span.until > until), default=ALL_TIME.until)
    keeping = [version for version in field.unaware if version.attributes is None or field.name in version.attributes]
    query = render(
        "history/stored_fields.sql",
        metric=metric,
        field=field,
        number=number_sql(field.name, in_entries),
        keeping=keeping,
        edited_by=max(until, next_exposure),
    )

    forms = {form for (form,) in reader.query(query)}
    is_number = "number" in forms and field.may_be_number and "later text" not in forms
    is_stored = is_number or "attribute" in forms
    return UnstoredField(until, field.name) if "absent" in forms and not is_stored else None
