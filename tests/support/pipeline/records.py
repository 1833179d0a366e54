"""Records and events for the tests of decoding."""

import json
from collections.abc import Sequence
from typing import Any, Final

from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.wire.columns import Kind
from tests.support import ROOT

EXAMPLE: Final = (ROOT / "examples" / "support_answer_model_route.yaml").read_text(encoding="utf-8")
CONTRACT: Final[Contract] = load_contract(EXAMPLE, "support_answer_model_route.yaml")
BOOK: Final = ContractBook([CONTRACT])

NOON: Final = 1_780_833_600_000_000  # 2026-06-07T12:00:00Z

VALID: Final[dict[Kind, dict[str, Any]]] = {
    "exposure": {
        "event": "ai_model_route_exposure",
        "flagKey": "support_answer_model_route",
        "assignmentUnit": "conversation",
        "unitId": "conv_98271",
        "variation": "candidate",
        "modelRoute": "support_model_b",
        "promptVersion": "support_v3",
        "retrievalProfile": "baseline",
        "fallbackUsed": False,
        "timestamp": "2026-06-07T10:15:30Z",
    },
    "outcome": {
        "event": "support_conversation_outcome",
        "flagKey": "support_answer_model_route",
        "unitId": "conv_98271",
        "variation": "candidate",
        "resolvedWithoutEscalation": True,
        "humanCorrection": False,
        "latencyMs": 1840,
        "estimatedCost": 0.014,
    },
    "guardrail": {
        "event": "support_guardrail",
        "flagKey": "support_answer_model_route",
        "unitId": "conv_98271",
        "variation": "candidate",
        "guardrail": "unsafe_answer",
        "value": True,
        "severity": "severe",
        "confirmed": True,
    },
}


def a_record(  # noqa: PLR0917
    value: bytes | None,
    offset: int = 0,
    timestamp: int = NOON // 1000,
    timestamp_type: int = 0,
    key: bytes | None = b"conv_98271",
    headers: Sequence[tuple[str, bytes | None]] = (),
) -> Record:
    """Return a record with this value."""
    return Record(offset, timestamp, timestamp_type, key, value, headers)


def value_of(kind: Kind, **changes: Any) -> bytes:
    """Return a valid value of the kind, with some fields changed; `...` removes one."""
    fields = {name: value for name, value in (VALID[kind] | changes).items() if value is not ...}
    return json.dumps(fields).encode()


def record(kind: Kind, offset: int = 0, **changes: Any) -> Record:
    """Return a record with such a value."""
    return a_record(value_of(kind, **changes), offset)
