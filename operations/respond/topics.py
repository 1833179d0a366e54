"""Follows the topics of signals, exposures and outcomes, without a consumer group. Times are µs."""

import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
from pydantic import ValidationError

from contracts.errors import KafkaError
from contracts.events import HEARTBEAT_UNIT_PREFIX
from contracts.records import Record
from contracts.times import record_time
from pipeline.decode.decoder import BatchDecoder
from pipeline.decode.validator import extract_names
from pipeline.runtime.kafka.topic_reader import TopicReader, TopicTail
from signals.signal import Signal

log = logging.getLogger(__name__)

_LOOK_BACK: Final = 2_000  # records per partition, to learn how frequent exposures usually are
_MAX_TIMES: Final = 20  # per variation


def read_signals(tail: TopicTail) -> list[Signal]:
    """Return the new signals and ends of signals."""
    signals = []
    for _, records in tail.read():
        for record in records:
            try:
                signals.append(Signal.model_validate_json(record.value or b"", extra="ignore"))
            except ValidationError:
                log.warning("skipped the record at offset %d: it is not a rollback signal", record.offset)
    return signals


class RecentExposures:
    """Tracks each variation's latest exposures. Refused records count too, since their users also got the variation."""

    def __init__(self, reader: TopicReader, topic: str, decoder: BatchDecoder) -> None:
        self._tail = TopicTail(reader, topic, _LOOK_BACK)
        self._topic = topic
        self._decoder = decoder
        self._times: dict[tuple[str | None, str | None], list[int]] = defaultdict(list)
        self._is_following = False

    def update(self, now: int) -> None:
        """Read to the end of the topic. A new record counts as of now, whatever its producer's clock says."""
        for _, records in self._tail.read():
            for flag, variation, time in self._decode(records, now):
                self._times[flag, variation].append(now if self._is_following else min(time, now))
        for times in self._times.values():
            times[:] = sorted(times)[-_MAX_TIMES:]
        self._is_following = True

    def times(self, signal: Signal, target: str) -> tuple[list[int], list[int]]:
        """Return the sorted times of the latest exposures of a signal's variation, and the times of other variations.

        A signal without a variation concerns all variations except the target.
        """
        harmful: list[int] = []
        others: list[int] = []
        for (flag, variation), times in self._times.items():
            if flag is not None and flag in {signal.flag_key, signal.experiment_key}:
                is_harmful = variation != target and signal.variation in {None, variation}
                (harmful if is_harmful else others).extend(times)
        return sorted(harmful), others

    def _decode(self, records: Sequence[Record], now: int) -> Iterator[tuple[str | None, str | None, int]]:
        decoded = self._decoder.decode("exposure", self._topic, records, now)
        events = decoded.events
        columns = (events["flag_key"], events["variation"], events["record_time"].cast(pa.int64()))
        yield from zip(*(column.to_pylist() for column in columns), strict=True)
        for refusal in decoded.refused:
            names = extract_names(refusal.record, self._decoder.book)
            yield names.flag, names.variation, record_time(refusal.record.timestamp)


class RecentHeartbeats:
    """Tracks heartbeats, by which services report that they still answer while a flag is disabled or assigns nobody."""

    def __init__(self, reader: TopicReader, topic: str) -> None:
        self._tail = TopicTail(reader, topic, look_back=0)
        self._seen_at: dict[bytes, int] = {}  # by the record's key, which is its unit
        self._has_warned = False

    def update(self, now: int) -> None:
        """Read to the end of the topic. Exposures can verify a rollback too, so an error is only logged."""
        prefix = HEARTBEAT_UNIT_PREFIX.encode()
        try:
            for _, records in self._tail.read():
                self._seen_at |= {record.key: now for record in records if record.key and record.key.startswith(prefix)}
        except KafkaError as error:
            if not self._has_warned:
                log.warning("cannot read heartbeats, so a disabled flag may stay unverified: %s", error)
            self._has_warned = True

    def last(self, signal: Signal) -> int:
        """Return when the signal's flag last had a heartbeat, or 0."""
        names = filter(None, (signal.flag_key, signal.experiment_key))
        return max(self._seen_at.get(f"{HEARTBEAT_UNIT_PREFIX}{name}".encode(), 0) for name in names)
