"""A fast reader of FeatBit's insights, which `pipeline.decode.envelopes` describes.

Most insights differ only in user, time, attributes and number. So one of each sort is read by the rules, and its event
is the template for the others: 4 µs for an insight, instead of 20.
"""

from collections.abc import Hashable
from itertools import repeat
from typing import Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from contracts.limits import NAME_LENGTH, UNIT_ID_LENGTH
from contracts.times import epoch_time
from pipeline.decode.envelopes import FIELD_PROPERTIES, INSIGHT_MARK
from pipeline.decode.fast_reader import FastReader
from pipeline.decode.spellings import Spelled

_MOST_TEMPLATES: Final = 1_000
_LONGEST_TEMPLATE: Final = 2**14  # bytes of an insight; its texts stay in memory


# An insight as FeatBit's SDKs send it. Any other field or type is left to the rules.


class _Part(msgspec.Struct, rename="camel", forbid_unknown_fields=True, gc=False):
    pass


class _Property(_Part):
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_LENGTH)]
    value: str | None = None


class _User(_Part):
    key_id: Annotated[str, msgspec.Meta(min_length=1, max_length=UNIT_ID_LENGTH)]
    name: str | None = None
    customized_properties: list[_Property] | None = None


class _Served(_Part):
    value: str
    id: str | None = None
    reason: str | None = None


class _Evaluation(_Part):
    feature_flag_key: str
    variation: _Served
    timestamp: int
    send_to_experiment: bool | None = None


class _Metric(_Part):
    event_name: str
    timestamp: int
    numeric_value: float | None = None
    route: str | None = None
    type: str | None = None
    app_type: str | None = None


class _Insight(_Part):
    user: _User
    variations: list[_Evaluation] | None = None
    metrics: list[_Metric] | None = None


_DECODE: Final = msgspec.json.Decoder(tuple[_Insight] | _Insight).decode


class Insights:
    """The insights of one kind of event."""

    def __init__(self, reader: FastReader) -> None:
        """Start without templates; `reader` defines the structs of events."""
        self._reader = reader
        self._templates: dict[Hashable, Spelled] = {}
        self._learned_for = reader.fields
        self._number = ""  # the attribute that holds `numericValue`, once the reader has one

    def read(self, value: bytes) -> Spelled | None:
        """Return the event in a record's value; None unless it is an insight of a known sort."""
        if not self._templates or self._learned_for is not self._reader.fields:
            return None
        try:
            sort, own = self._split(value)
            template, odd = self._templates[sort]
        except (ValueError, KeyError):
            return None
        return replace(template, **own), odd

    def learn(self, value: bytes, spelled: Spelled) -> None:
        """Keep the event that the rules have read from a record's value, if that is a usual insight."""
        if INSIGHT_MARK not in value or len(value) > _LONGEST_TEMPLATE:
            return
        if self._learned_for is not self._reader.fields or len(self._templates) >= _MOST_TEMPLATES:
            self._templates.clear()
            self._learned_for = self._reader.fields
            number = self._reader.fields.get("numericValue")
            self._number = number.attribute if number else ""
        try:
            sort, _ = self._split(value)
        except ValueError:
            return
        self._templates[sort] = spelled

    def _split(self, value: bytes) -> tuple[Hashable, dict[str, Any]]:
        """Return what an insight shares with its sort, and its own fields. Raises ValueError for other values."""
        if INSIGHT_MARK not in value:
            raise ValueError("no insight")
        body = _DECODE(value)
        insight = body[0] if isinstance(body, tuple) else body

        listed = insight.user.customized_properties or ()
        attributes = {each.name: each.value for each in listed if each.value is not None}
        properties = tuple(map(attributes.pop, FIELD_PROPERTIES, repeat(None)))
        own: dict[str, Any] = {"unit_id": insight.user.key_id, "attributes": attributes or None}

        sort: Hashable
        if insight.variations and not insight.metrics:
            [evaluation] = insight.variations
            own["timestamp"] = _time(evaluation.timestamp)
            sort = properties, evaluation.feature_flag_key, evaluation.variation.value, evaluation.send_to_experiment
        elif insight.metrics and not insight.variations:
            [metric] = insight.metrics
            own["timestamp"] = _time(metric.timestamp)
            if metric.numeric_value is not None:
                if not self._number:
                    raise ValueError("a metric that the reader has not learned")
                own[self._number] = metric.numeric_value
            sort = properties, metric.event_name, metric.numeric_value is None
        else:
            raise ValueError("not one event")
        return sort, own


def _time(number: int) -> int:
    """Return Unix time in µs."""
    time = epoch_time(number)
    if time is None:
        raise ValueError("no time")
    return time
