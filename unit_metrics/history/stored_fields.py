"""Finds since when the lake has the fields that a metric reads.

Workers store a text only once a flag file names it. So a field that is absent from an earlier event is unknown, and
neither `not` nor `null` may take it for absent. For example, `where: {status: {not: escalated}}` is added on
day 5. Only the units that enter from then on have a value.

`find_added_fields` says which fields are stored anyway, and the lake's events can correct that in both directions. A
field was stored if an earlier event has it as an attribute or a number. It was not if other events have a text for a
boolean or for `null`: an earlier `"error": 429` was stored, but "timeout" was not. These are later events, and
open or unjoined events, which still have the attributes that `experiment.attributes` does not list.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.durations import Instant
from contracts.flags import Contract, Metric
from contracts.metrics.added_fields import AddedField, find_added_fields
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


def has_added_fields(metrics: Iterable[Metric], versions: Sequence[Contract]) -> bool:
    return any(field for metric in metrics for field in find_added_fields(metric, versions))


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
    if not has_added_fields(metrics.values(), versions):
        return {}
    rows = reader.undivided.query(_VERSION_SPANS, {"flag_key": versions[-1].flag_key})
    by_version = {contract.version: contract for contract in versions}
    used = {by_version[version]: TimeSpan(since, until) for version, since, until in rows}
    fields = {name: find_unstored_field(reader, metric, used) for name, metric in metrics.items()}
    return {name: field.until for name, field in fields.items() if field}


def _check_field(
    reader: SnapshotReader, metric: Metric, field: AddedField, used: Mapping[Contract, TimeSpan]
) -> UnstoredField | None:
    """Return until when a field is unknown; None if no earlier event lacks it, or if it was stored."""
    condition = field.condition
    name = condition.field
    until = max(used[version].until for version in field.unaware)
    next_exposure = min((span.since for span in used.values() if span.until > until), default=ALL_TIME.until)
    keeping = [version for version in field.unaware if version.attributes is None or name in version.attributes]
    query = render(
        "history/stored_fields.sql",
        metric=metric,
        field=field,
        number=number_sql(name, in_entries),
        keeping=keeping,
        edited_by=max(until, next_exposure),
    )

    forms = {form for (form,) in reader.query(query)}
    may_be_number = len(condition.quoted_numbers) == len(condition.texts)
    is_number = field.is_absence_known or ("number" in forms and may_be_number)
    needs_texts = "text" in forms and (condition.has_null or "number" not in forms)
    is_stored = "attribute" in forms or (is_number and not needs_texts)
    return UnstoredField(until, name) if "absent" in forms and not is_stored else None
