"""Finds since when the lake has the fields that a metric reads.

Workers store a text only once a flag file names it. So a field that is absent from an earlier event is unknown, and
neither `not` nor `null` may take it for absent. For example, `where: {status: {not: escalated}}` is added on
day 5. Only the units that enter from then on have a value.

`find_added_fields` says which fields are stored anyway, and the lake's events can correct that in both directions. A
field was stored if an earlier event has it as an attribute or a number. It was not if other events have a text for a
boolean or for `null`: an earlier `"error": 429` was stored, but "timeout" was not. These are later events, and
open or unjoined events, which still have the attributes that `experiment.attributes` does not list.

`escalated: {not: true}` takes an absent field for a no. That is right for a mark that only some events have. But if the
service begins to send the field during the test, with *answers* that meet the condition such as `false`, the earlier
events are unknown, whenever the filter was written. `escalated: [false, null]` declares that an absent field is a no.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import MINUTE, Instant
from contracts.flags import Contract, Metric
from contracts.metrics.added_fields import AddedField, find_added_fields
from contracts.metrics.conditions import Condition
from contracts.metrics.traits import custom_conditions
from sinks.formats.arrays import Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS, is_negligible
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.conditions import conditions_sql, in_entries, number_sql
from unit_metrics.lake.templates import render
from unit_metrics.tasks.reader import SnapshotReader

_VERSION_SPANS: Final = """
    SELECT contract_version, epoch_us(min(event_time)), epoch_us(max(event_time)) + 1
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'exposure' AND contract_version IS NOT NULL
    GROUP BY ALL
"""

_FORMS: Final = """
    -- A row is a form that a field had before the flag file named it, or 'text' if any event has a text that was not
    -- always kept.
    SELECT DISTINCT CASE
        WHEN is_earlier IS NOT TRUE THEN if(is_text AND NOT is_number, 'text', NULL)
        WHEN is_text AND keeps_attribute THEN 'attribute'
        WHEN is_number THEN 'number'
        WHEN is_text THEN 'text'
        ELSE 'absent'
    END
    FROM forms
"""


class UnstoredField(NamedTuple):
    """A field that is unknown for the units that entered before a time."""

    until: Instant
    name: str
    was_unsent: bool = False
    """Whether the service did not send the field yet. Otherwise workers did not store it."""


def has_added_fields(metrics: Iterable[Metric], versions: Sequence[Contract]) -> bool:
    return any(field for metric in metrics for field in find_added_fields(metric, versions))


def find_unstored_field(
    reader: SnapshotReader, metric: Metric, used: Mapping[Contract, TimeSpan], test_end: Instant = ALL_TIME.until
) -> UnstoredField | None:
    """Return the field of a metric that the lake lacks for longest. `used` has the span of each version's exposures.

    If a test has ended with its filter in place, a field that is first sent later does not take its result away.
    """
    if not used:
        return None
    fields = (_check_field(reader, metric, field, used) for field in find_added_fields(metric, used))
    unknown = max(filter(None, fields), default=None)

    for condition in custom_conditions(metric):
        if condition.is_negated and not condition.has_null:
            since = unknown.until if unknown else min(span.since for span in used.values())
            first_sent = _find_first_sent(reader, metric, condition, since)
            was_in_place = any(condition.field in each.named_fields and used[each].since < test_end for each in used)
            if first_sent and (first_sent.until < test_end or not was_in_place):
                unknown = first_sent
    return unknown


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
    events = render(
        "experiments/stored_fields.sql",
        metric=metric,
        field=field,
        number=number_sql(name, in_entries),
        keeping=keeping,
        edited_by=max(until, next_exposure),
    )

    forms = {form for (form,) in reader.query(events + _FORMS)}
    if "absent" not in forms:
        return None

    may_be_number = len(condition.quoted_numbers) == len(condition.texts)
    is_number = field.is_absence_known or ("number" in forms and may_be_number)
    needs_texts = "text" in forms and (condition.has_null or "number" not in forms)
    is_stored = "attribute" in forms or (is_number and not needs_texts)
    return None if is_stored else UnstoredField(until, name)


def _find_first_sent(
    reader: SnapshotReader, metric: Metric, condition: Condition, since: Instant
) -> UnstoredField | None:
    """Return when the service began to send a condition's field with answers; None unless that was after `since`.

    A field is a mark if its excluded values came earlier too: 1% of all events have `synthetic: true`, and the others
    now get `false`. So is a field that has stopped again, such as the error code of an outage.
    """
    query = render(
        "experiments/field_minutes.sql",
        flag_key=reader.flag.snapshot.flag,
        metric=metric,
        field=condition.field,
        number=number_sql(condition.field, in_entries),
        meets_condition=conditions_sql(replace(metric, where=(condition,)), in_entries),
    )
    minutes = sorted(reader.query(query, {"since": since, "minute": MINUTE}))
    if not minutes:
        return None
    counts = np.array(minutes, np.int64)[:, 1:]
    starts = _find_starts(counts)
    if not len(starts):
        return None

    # Of all possible starts, take the start up to which the field is most overdue.
    earlier_events, earlier_fields, _ = counts.cumsum(axis=0).T
    field_share = earlier_fields[-1] / earlier_events[-1]
    overdue_fields = earlier_events * field_share - earlier_fields
    start = starts[overdue_fields[starts].argmax()]
    earlier, later = np.split(counts, [start + 1])

    has_stopped = len(_find_starts(np.flipud(later))) > 0
    is_new = _excluded_share(later) > 0 and is_negligible(_excluded_share(earlier), _excluded_share(later))
    last_earlier_event, *_ = minutes[start]
    return (
        UnstoredField(last_earlier_event + 1, condition.field, was_unsent=True) if is_new and not has_stopped else None
    )


def _excluded_share(counts: Integers) -> Floats:
    """Return the share of some minutes' events that have the field with a value that the condition excludes."""
    events, fields, answers = counts.sum(axis=0)
    return np.asarray((fields - answers) / events)


def _find_starts(counts: Integers) -> Integers:
    """Return the minutes after which a field may have begun, given each minute's events, fields and answers.

    The later events then have many answers, and the earlier events lack the field in any form. For example, half of the
    later events have `escalated: false`, so 100 earlier events should have had 50. A few events of a trial are
    negligible.
    """
    earlier_events, earlier_fields, _ = earlier = counts.cumsum(axis=0).T
    later_events, later_fields, later_answers = earlier[:, -1:] - earlier

    earlier_per_later = earlier_events / np.maximum(later_events, 1)
    has_many_answers = np.minimum(later_answers, later_answers * earlier_per_later) >= MIN_EXPECTED_HITS
    return np.flatnonzero(has_many_answers & is_negligible(earlier_fields, later_fields * earlier_per_later))
