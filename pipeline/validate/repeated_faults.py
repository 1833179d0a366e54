"""Gives the validator's results, but explains the fault of each shape of record only once."""

from contracts.dead_letters import RecordNames, RecordRefusal
from contracts.durations import Instant
from contracts.records import Record
from contracts.wire.columns import Kind
from pipeline.validate.shapes import MAX_SHAPES, read_shape
from pipeline.validate.validator import RecordValidator, ValidRecord, extract_names, stated_version


class CachingValidator:
    """A `RecordValidator` that remembers its refusals. Not thread-safe."""

    def __init__(self, validator: RecordValidator) -> None:
        self._validator = validator
        self._faults: dict[object, tuple[RecordRefusal, RecordNames]] = {}

    def validate(self, kind: Kind, record: Record, now_us: Instant) -> ValidRecord | RecordRefusal:
        """Return the event in a record, or the reason to refuse it. A repeated refusal has its `names` set."""
        validator = self._validator
        shaped = read_shape(kind, record, validator.book)
        if shaped is None or len(record.value or b"") > validator.max_value_bytes:
            return validator.validate(kind, record, now_us)

        if known := self._faults.get(shaped.shape):
            first_refusal, names = known
            fault: RecordRefusal | None = first_refusal
            if first_refusal.reason == "future_timestamp":  # the only fault that depends on the exact time
                fault = validator.check_clock(record, shaped.time or 0, now_us)
            if fault:
                names = names._replace(
                    unit=shaped.unit,
                    event_time=shaped.stated_time,
                    event_id=shaped.event_id,
                    event_version=stated_version(shaped.fields),
                )
                return RecordRefusal(fault.reason, fault.stage, fault.message, fault.details, record, names)

        verdict = validator.validate(kind, record, now_us)
        if isinstance(verdict, RecordRefusal):
            if len(self._faults) >= MAX_SHAPES:
                self._faults.clear()
            self._faults[shaped.shape] = verdict, extract_names(record, validator.book)
        return verdict
