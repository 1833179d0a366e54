"""Recognises the records of forgotten units in Kafka, which keeps them until they expire. No command may show them."""

from contextlib import suppress

from pydantic_core import from_json

from contracts.dead_letters import DeadLetter
from contracts.records import Record, strip_registry_framing
from contracts.times import record_time
from pipeline.validate.validator import extract_names
from sinks.committing.lineage import LAKE_FILE, read_lake_id
from sinks.maintenance.tombstones import TombstoneStore, any_case_id, attribute_id
from sinks.storage import Storage


class ForgottenRecords:
    """Looks up the records that were published before a request to forget; a later record is new data."""

    def __init__(self, storage: Storage | None = None) -> None:
        """Read the lake's tombstones. Without a lake, nothing is forgotten."""
        self._tombstones = None
        if storage is not None and storage.exists(LAKE_FILE):
            self._tombstones = TombstoneStore(storage, read_lake_id(storage))

    def owns(self, record: Record) -> bool:
        """Return whether the record's unit, key or one of its attributes is forgotten."""
        if not self._may_be_forgotten(record):
            return False
        key = (record.key or b"").decode(errors="replace")
        return self._has_any(record, {key, extract_names(record).unit or key, *_attribute_ids(record)})

    def mentions(self, record: Record) -> bool:
        """Like `owns`, but also search all texts of the record for forgotten IDs. That takes ten times as long."""
        if not self._may_be_forgotten(record):
            return False
        parts = (record.key, record.value, *(value for _, value in record.headers))
        texts = [part.decode(errors="replace") for part in parts if part]
        from sinks.maintenance.mentions import possible_ids  # noqa: PLC0415 - loads Arrow

        identifiers = {identifier for text in texts for identifier in possible_ids(text)}
        return self.owns(record) or self._has_any(record, {*identifiers, *map(any_case_id, identifiers)})

    def _may_be_forgotten(self, record: Record) -> bool:
        return self._tombstones is not None and record_time(record.timestamp) <= self._tombstones.latest.record_time

    def _has_any(self, record: Record, identifiers: set[str]) -> bool:
        assert self._tombstones is not None  # noqa: S101 - see `_may_be_forgotten`
        published = record_time(record.timestamp)
        return any(published <= self._tombstones.cutoff(identifier).record_time for identifier in identifiers)


def record_of(letter: DeadLetter) -> Record:
    """Return the record of a dead letter. It was published no later than its refusal, whatever its producer's clock."""
    published = min(letter.timestamp_us, letter.failed_at_us)
    return Record(letter.offset, published // 1_000, 0, letter.key, letter.value, letter.original_headers)


def _attribute_ids(record: Record) -> list[str]:
    value = record.value or b""
    with suppress(ValueError, LookupError, TypeError, AttributeError):  # the record may be anything
        attributes = from_json(strip_registry_framing(value) or value)["attributes"]
        return [attribute_id(name, str(text)) for name, text in attributes.items()]
    return []
