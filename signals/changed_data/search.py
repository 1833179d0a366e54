"""Runs all tests of changed data on a flag's sample. Pure."""

from collections.abc import Iterator
from dataclasses import replace

from signals.changed_data.change import MIN_PAST_EVENTS, DataChange
from signals.changed_data.lost_fields import begins_with_field, find_lost_field
from signals.changed_data.replaced_events import find_replaced_event
from signals.changed_data.sample import EventSample
from signals.changed_data.scales import ReadAll, find_changed_scale
from signals.changed_data.watch import DataWatch


def find_changes(
    watch: DataWatch, sample: EventSample, read_all: ReadAll | None = None, past: EventSample | None = None
) -> list[DataChange]:
    """Return the changes, oldest first. Pass `read_all` if you print their repairs, so that those have exact times.

    Metrics that read a field under different conditions share its change.

    The `past` of an experiment shows only which names are lost. If its scale was another, the experiment is still fair.
    """
    with_past = EventSample.merge([past, sample]) if past else sample
    found = [*_find_lost_names(watch, with_past), *_find_changed_scales(watch, sample, read_all)]
    changes: list[DataChange] = []
    for change in sorted(found, key=lambda change: len(change.source.where)):
        metrics = watch.readers[change.watched]
        number = next((number for number, other in enumerate(changes) if _includes(other, change)), None)
        if number is None:
            changes.append(replace(change, metrics=metrics))
        else:
            changes[number] = replace(changes[number], metrics=(*dict.fromkeys(changes[number].metrics + metrics),))
    return sorted(changes, key=lambda change: (change.span, change.rule))


def needs_past(watch: DataWatch, sample: EventSample) -> bool:
    """Return whether a name may have been lost by the start of a sample, so that only earlier events can show it."""
    if any(len(sample.events_of(source) or ()) < MIN_PAST_EVENTS for source in watch.named_sources):
        return True
    sampled = ((field, sample.events_of(field.source)) for field in watch.fields)
    return not all(begins_with_field(watch, field, events) for field, events in sampled if events)


def _find_lost_names(watch: DataWatch, sample: EventSample) -> Iterator[DataChange]:
    for source in watch.named_sources:
        yield from find_replaced_event(watch, source, sample)
    for field in watch.fields:
        if events := sample.events_of(field.source):
            yield from find_lost_field(watch, field, events)


def _find_changed_scales(watch: DataWatch, sample: EventSample, read_all: ReadAll | None) -> Iterator[DataChange]:
    for field, measure in watch.measures.items():
        yield from find_changed_scale(field, measure, sample, read_all)


def _includes(change: DataChange, other: DataChange) -> bool:
    """Return whether the repair of a change also repairs another. A correction of a scale has its conditions."""
    is_same = change.rule == other.rule and change.watched != other.watched
    is_wider = change.kind == "lost_field" or {*change.source.where} <= {*other.source.where}
    return is_same and is_wider and change.span.intersection(other.span).length > 0
