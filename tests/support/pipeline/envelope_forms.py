"""Every envelope that the decoder supports, as documented by its vendor."""

import base64
import json
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

from contracts.records import Record
from tests.support.pipeline.records import a_record

Headers = tuple[tuple[str, bytes | None], ...]
Form = Callable[[bytes], tuple[bytes, Headers]]

GUID: Final = uuid.UUID("89791762-2336-4186-9674-299b90a802e2").bytes
CE_TIME: Final = "2026-06-07T11:30:00.25Z"
CE_ID: Final = '["/support/answers","A234-1234-1234"]'

# https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/kafka-protocol-binding.md
_ATTRIBUTES: Final = {
    "specversion": "1.0",
    "type": "com.example.support.answered",
    "source": "/support/answers",
    "id": "A234-1234-1234",
    "time": CE_TIME,
}
_BINARY: Final = (
    ("traceparent", b"00-abc"),
    *((f"ce_{name}", text.encode()) for name, text in _ATTRIBUTES.items()),
    ("content-type", b"application/json"),
)
_STRUCTURED: Final = (("content-type", b"application/cloudevents+json; charset=UTF-8"),)


def _structured(value: bytes) -> bytes:
    """Put the value into an envelope as it is, byte by byte."""
    return json.dumps(_ATTRIBUTES).encode()[:-1] + b', "datacontenttype": "application/json", "data": ' + value + b"}"


def _base64(value: bytes) -> bytes:
    return json.dumps(_ATTRIBUTES | {"data_base64": base64.b64encode(value).decode()}).encode()


def _id(value: bytes) -> bytes:
    return b"\0\0\1\x86\xa1" + value


FORMS: Final[Mapping[str, Form]] = {
    "schema ID": lambda value: (_id(value), ()),
    "schema GUID": lambda value: (b"\1" + GUID + value, ()),
    "schema GUID in a header": lambda value: (value, (("__value_schema_id", b"\1" + GUID),)),
    "CloudEvent in binary mode": lambda value: (value, _BINARY),
    "CloudEvent in structured mode": lambda value: (_structured(value), _STRUCTURED),
    "CloudEvent with data in base64": lambda value: (_base64(value), _STRUCTURED),
    "CloudEvent without content type": lambda value: (_structured(value), ()),
    "schema ID and binary mode": lambda value: (_id(value), _BINARY),
    "schema ID and structured mode": lambda value: (_id(_structured(value)), _STRUCTURED),
}


def record_of(form: str, value: bytes, offset: int = 0) -> Record:
    """Return a record that holds the value in one of the forms."""
    wrapped, headers = FORMS[form](value)
    return a_record(wrapped, offset, headers=headers)


SERVED: Final = '{"modelRoute":"support_model_b","promptVersion":"support_v3","retrievalProfile":"baseline","topK":5}'
"""What FeatBit sends for the variation `candidate`: the value that the flag serves, as text."""


def insight(*, user: Mapping[str, Any] | None = None, **changes: Any) -> list[dict[str, Any]]:
    """Return an insight with one evaluation that names the route; `changes` replaces fields or removes them (`...`).

    https://docs.featbit.co/api-docs/track-insights-api, and what InsightController.cs of featbit/featbit binds.
    """
    properties = {
        "modelRoute": "support_model_b",
        "promptVersion": "support_v3",
        "retrievalProfile": "baseline",
        "fallbackUsed": "false",
        "assignmentUnit": "conversation",
        "plan": "enterprise",
    }
    fields: dict[str, Any] = {
        "user": {
            "keyId": "conv_98271",
            "name": "bob",
            "customizedProperties": [{"name": name, "value": value} for name, value in properties.items()],
        }
        | dict(user or {}),
        "variations": [
            {
                "featureFlagKey": "support_answer_model_route",
                "variation": {"id": "3da96792-debf-4878-905a-c9b5f9178cd0", "value": SERVED},
                "sendToExperiment": True,
                "timestamp": 1_780_827_330_250,
            }
        ],
        "metrics": [],
    } | changes
    return [{name: value for name, value in fields.items() if value is not ...}]


METRIC: Final = {
    "route": "index/metric",
    "type": "CustomEvent",
    "eventName": "support_conversation_outcome",
    "numericValue": 1,
    "appType": "pythonserverside",
    "timestamp": 1_780_827_330_250,
}
