"""Kafka's request DescribeShareGroupOffsets (KIP-932), which neither of our clients has."""

from typing import Final

from aiokafka.protocol.api import Request, RequestStruct, Response
from aiokafka.protocol.types import CompactArray, CompactString, Int16, Int32, Int64, Schema

_API_KEY: Final = 90
_TEXT: Final = CompactString("utf-8")
_ERROR: Final = (("error_code", Int16), ("error_message", _TEXT))
_PARTITIONS: Final = CompactArray(
    ("partition", Int32), ("start_offset", Int64), ("leader_epoch", Int32), *_ERROR, tagged_fields=()
)
_TOPICS: Final = CompactArray(
    ("name", _TEXT), ("id_high", Int64), ("id_low", Int64), ("partitions", _PARTITIONS), tagged_fields=()
)


class _Response(Response):  # type: ignore[misc]
    API_KEY = _API_KEY
    API_VERSION = 0
    SCHEMA = Schema(
        ("throttle_time_ms", Int32),
        ("groups", CompactArray(("group", _TEXT), ("topics", _TOPICS), *_ERROR, tagged_fields=())),
        tagged_fields=(),
    )


class _Request(RequestStruct):  # type: ignore[misc]
    API_KEY = _API_KEY
    API_VERSION = 0
    RESPONSE_TYPE = _Response
    SCHEMA = Schema(
        ("groups", CompactArray(("group", _TEXT), ("topics", CompactArray(_TEXT)), tagged_fields=())), tagged_fields=()
    )


class ShareOffsetsRequest(Request[_Request]):  # type: ignore[misc]
    """Asks for a share group's offsets in all its topics."""

    API_KEY = _API_KEY

    def __init__(self, group: str) -> None:
        self._group = group

    def build(self, request_struct_class: type[_Request]) -> _Request:
        return request_struct_class([(self._group, None)])
