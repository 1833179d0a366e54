"""The reference for the close: the audit's join, run unit by unit through all closes of a stream."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from contracts.flags import ALLOWED_EARLINESS, Contract
from operations.audit import join
from operations.audit.rows import TableRow
from sinks.committing import manifest
from tests.support.join.events import Event


@dataclass(slots=True)
class Rows(join.DecidedRows):
    """The published rows of closes, in no order: facts, events, unjoined and dead letters."""

    dead_letters: list[TableRow] = field(default_factory=list)

    def extend(self, other: Rows) -> None:
        """Add the rows of another close."""
        self.facts.extend(other.facts)
        self.events.extend(other.events)
        self.unjoined.extend(other.unjoined)
        self.dead_letters.extend(other.dead_letters)


class Oracle:
    """The join of one partition.

    `contracts` by version; `used` are the versions in use before the first event. The version of an event is in use
    from its arrival on.
    """

    def __init__(
        self, contracts: Mapping[str, Contract], allowed_lateness: int, partition: int, used: Iterable[str] = ()
    ) -> None:
        """Start without events and closes."""
        self._contracts = contracts
        self._allowed_lateness = allowed_lateness
        self._partition = partition
        self._closes: list[manifest.Close] = []
        self._used: dict[str, dict[str, int]] = {}  # by flag and version: the first close that had an event of it
        self._units: dict[tuple[str, str], join.UnitJoin] = {}
        self._arrived: dict[tuple[str, str], list[Event]] = {}  # since the last close
        self._records: dict[tuple[str, int], Event] = {}  # by topic and offset
        for version in used:
            self.use(version)

    def arrive(self, events: Iterable[Event]) -> None:
        """Add events; they are decided at the next close."""
        for event in events:
            self.use(event.contract_version)
            self._records[event.topic, event.offset] = event
            self._arrived.setdefault((event.flag_key, event.unit_id), []).append(event)

    def close(self, watermark: int, *, everything: bool = False, earliness: int = ALLOWED_EARLINESS) -> Rows:
        """Decide all up to the watermark, or everything, and return the published rows."""
        checkpoint = len(self._closes) + 1
        self._closes.append(
            manifest.Close(
                seq=checkpoint,
                closed_through=watermark,
                allowed_lateness=self._allowed_lateness,
                allowed_earliness=earliness,
                everything=everything,
                next_offsets={},
            )
        )
        rows = Rows()
        for flag_key in self._used:
            close = self.closes_of(flag_key)[-1]
            for key in {*self._units, *self._arrived}:
                if key[0] == flag_key:
                    unit = self._units.setdefault(key, join.UnitJoin(self._contracts, self._partition))
                    unit.rows = rows
                    unit.arrive(self._arrived.pop(key, []), close)
                    unit.close(close)
        for fact in rows.facts:
            del fact["partition"], fact["checkpoint"]  # the only columns that depend on when closes run
        for row in rows.unjoined:
            if row["is_dead_letter"]:
                rows.dead_letters.append(
                    dead_letter_of(row["reason"], self._records[row["topic"], row["offset"]])
                    | {"partition": row["partition"]}
                )
        return rows

    @property
    def undecided(self) -> list[Event]:
        """The events without a fate."""
        waiting = [event for unit in self._units.values() for event in unit.waiting]
        return [self._records[event.topic, event.offset] for event in waiting] + [
            event for events in self._arrived.values() for event in events
        ]

    @property
    def closes_through(self) -> int | None:
        """The watermark at which all events so far are decided."""
        reaches = {
            flag: max(self._contracts[version].window_us for version in used) for flag, used in self._used.items()
        }
        last = (
            event.event_time + ALLOWED_EARLINESS + reaches[event.flag_key] + self._allowed_lateness
            for event in self.undecided
        )
        return max(last, default=None)

    def decided_through(self, flag_key: str) -> int:
        """Return the time up to which all events of the flag are decided."""
        return self.closes_of(flag_key)[-1].decided_through

    def closes_of(self, flag_key: str) -> list[join.FlagClose]:
        """Return all closes so far, with the windows of this flag."""
        windows = [(first, self._contracts[version].window_us) for version, first in self._used[flag_key].items()]
        return join.closes_of(self._closes, windows)

    def use(self, version: str) -> None:
        self._used.setdefault(self._contracts[version].flag_key, {}).setdefault(version, len(self._closes))


def dead_letter_of(reason: str, event: Event) -> TableRow:
    """Return the dead letter of an event."""
    return {
        "reason": reason,
        "kind": event.kind,
        "topic": event.topic,
        "offset": event.offset,
        "record_time": event.record_time,
        "flag_key": event.flag_key,
        "variation": event.variation,
        "key": event.key,
        "value": event.value,
        "headers": [{"key": name, "value": text} for name, text in event.headers],
    }
