"""A fast reader of FeatBit's insights, which `pipeline.validate.envelopes` describes.

Most insights differ only in user, time, attributes and numeric value. So the first insight of each shape is fully
validated, and its event becomes the template for later ones: 4 µs per insight, instead of 20.
"""

from collections.abc import Hashable
from itertools import repeat
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from contracts.durations import Instant
from contracts.times import epoch_time
from contracts.wire.limits import MAX_NAME_LENGTH, MAX_UNIT_ID_LENGTH
from pipeline.validate.envelopes import FIELD_PROPERTIES, INSIGHT_MARK
from pipeline.validate.fast_reader import FastReader
from pipeline.validate.spellings import SpelledEvent

_MAX_TEMPLATES: Final = 1_000
_MAX_TEMPLATE_BYTES: Final = 2**14  # a larger insight is not used as a template, because its texts would stay in memory


# An insight as FeatBit's SDKs send it. Insights with other fields or types get full validation.


class _StrictStruct(msgspec.Struct, rename="camel", forbid_unknown_fields=True, gc=False):
    pass


class _Property(_StrictStruct):
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_LENGTH)]
    value: str | None = None


class _User(_StrictStruct):
    key_id: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_UNIT_ID_LENGTH)]
    name: str | None = None
    customized_properties: list[_Property] | None = None


class _ServedVariation(_StrictStruct):
    value: str
    id: str | None = None
    reason: str | None = None


class _Evaluation(_StrictStruct):
    feature_flag_key: str
    variation: _ServedVariation
    timestamp: int
    send_to_experiment: bool | None = None


class _Metric(_StrictStruct):
    event_name: str
    timestamp: int
    numeric_value: float | None = None
    route: str | None = None
    type: str | None = None
    app_type: str | None = None


class _Insight(_StrictStruct):
    user: _User
    variations: list[_Evaluation] | None = None
    metrics: list[_Metric] | None = None


_DECODE: Final = msgspec.json.Decoder(tuple[_Insight] | _Insight).decode


class InsightReader:
    """Reads FeatBit insights quickly, by copying a validated event (a template) and replacing the fields that vary."""

    def __init__(self, reader: FastReader) -> None:
        """Start with an empty cache of template events. `reader` defines the struct type of events."""
        self._reader = reader
        self._templates: dict[Hashable, SpelledEvent] = {}
        self._learned_for = reader.fields
        self._value_attribute = ""  # the name of the struct field for `numericValue`; empty until that field exists

    def read(self, value: bytes) -> SpelledEvent | None:
        """Return the event in a FeatBit insight, or None if no insight of the same shape has been validated yet."""
        if not self._templates or self._learned_for is not self._reader.fields:
            return None
        try:
            template_key, varying_fields = self._split(value)
            template, odd = self._templates[template_key]
        except ValueError, KeyError:
            return None
        return replace(template, **varying_fields), odd

    def learn(self, value: bytes, event: SpelledEvent) -> None:
        """Cache the validated event of a FeatBit insight, as a template for later insights of the same shape."""
        if INSIGHT_MARK not in value or len(value) > _MAX_TEMPLATE_BYTES:
            return
        if self._learned_for is not self._reader.fields or len(self._templates) >= _MAX_TEMPLATES:
            self._templates.clear()
            self._learned_for = self._reader.fields
            number = self._reader.fields.get("numericValue")
            self._value_attribute = number.attribute if number else ""
        try:
            template_key, _ = self._split(value)
        except ValueError:
            return
        self._templates[template_key] = event

    def _split(self, value: bytes) -> tuple[Hashable, dict[str, Any]]:
        """Split a FeatBit insight into the parts that repeat between records and the parts that vary.

        The repeating parts, such as flag and variation, form the key of a cached template event. The varying parts,
        such as unit and time, are returned as event fields. Raises ValueError unless the value is an insight with one
        event.
        """
        if INSIGHT_MARK not in value:
            raise ValueError("no insight")
        body = _DECODE(value)
        insight = body[0] if isinstance(body, tuple) else body

        custom_properties = insight.user.customized_properties or ()
        attributes = {entry.name: entry.value for entry in custom_properties if entry.value is not None}
        properties = tuple(map(attributes.pop, FIELD_PROPERTIES, repeat(None)))
        varying_fields: dict[str, Any] = {"unit_id": insight.user.key_id, "attributes": attributes or None}

        template_key: Hashable
        if insight.variations and not insight.metrics:
            [evaluation] = insight.variations
            varying_fields["timestamp"] = _to_microseconds(evaluation.timestamp)
            template_key = (
                properties,
                evaluation.feature_flag_key,
                evaluation.variation.value,
                evaluation.send_to_experiment,
            )
        elif insight.metrics and not insight.variations:
            [metric] = insight.metrics
            varying_fields["timestamp"] = _to_microseconds(metric.timestamp)
            if metric.numeric_value is not None:
                if not self._value_attribute:
                    raise ValueError("the event has a new metric name, so it needs full validation")
                varying_fields[self._value_attribute] = metric.numeric_value
            template_key = properties, metric.event_name, metric.numeric_value is None
        else:
            raise ValueError("not one event")
        return template_key, varying_fields


def _to_microseconds(number: int) -> Instant:
    """Return Unix time."""
    time = epoch_time(number)
    if time is None:
        raise ValueError("no time")
    return time
