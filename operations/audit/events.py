"""An event in plain Python."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from contracts.durations import Instant
from contracts.records import Headers


@dataclass(slots=True, eq=False)
class AuditedEvent:
    """One valid record, with columns of `contracts.wire.columns.EVENT`."""

    kind: str
    topic: str
    offset: int
    event_time: Instant
    flag_key: str
    unit_id: str
    variation: str
    contract_version: str
    value: bytes
    event: str = "done"
    event_id: str | None = None
    attributes: Mapping[str, str] | None = None
    segments: Sequence[str] | None = None
    assignment_unit: str | None = None
    model_route: str | None = None
    prompt_version: str | None = None
    retrieval_profile: str | None = None
    fallback_used: bool | None = None
    failed: bool | None = None
    values: Mapping[str, float] = field(default_factory=dict)
    guardrail: str | None = None
    severity: str | None = None
    confirmed: bool | None = None
    trace_id: str | None = None
    cancelled: bool | None = None
    checksum: int | None = None
    settings: str | None = None
    user_request_id: str | None = None
    error_type: str | None = None
    listed_calls: str | None = None
    headers: Headers = ()

    @property
    def identity(self) -> tuple[object, ...]:
        """Equal for duplicates in a window: the same name and ID, or else equal bytes, times and checksums."""
        return self.topic, self.event, self.guardrail, self.event_id or (self.value, self.event_time, self.checksum)
