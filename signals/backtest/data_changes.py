"""Finds the changes of data that workers would have warned of. They may explain why a rule would have fired."""

from pathlib import Path

from contracts.flags import Contract
from signals.backtest.events import BacktestEvents
from signals.changed_data.reading import read_changes, read_sample
from signals.changed_data.runs import PAST
from signals.changed_data.warnings import warn_of
from signals.changed_data.watch import DataWatch
from signals.signal import Signal
from sinks.snapshot import list_snapshot
from sinks.storage import location_of, open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.retries import retry_on_compaction
from unit_metrics.tasks.engine import LocalEngine
from unit_metrics.tasks.reader import LakePart, SnapshotReader


def find_data_warnings(lake: str | Path, contract: Contract, events: BacktestEvents) -> list[Signal]:
    """Return a warning for each change during a backtest that is not repaired."""
    location = location_of(lake)
    watch = DataWatch.of(contract)
    with_past = TimeSpan(max(events.since - PAST, 0), events.until)

    def read() -> list[Signal]:
        flag = LakePart(location, list_snapshot(open_storage(location), contract.flag_key))
        with SnapshotReader.open(flag, LocalEngine, selection=TimeSelection([with_past])) as reader:
            changes = read_changes(reader, watch, read_sample(reader, watch, with_past, events.event_count))
        return [
            warn_of(contract, change).model_copy(update={"ended": change.span.until if change.is_over else None})
            for change in changes
            if change.span.until > events.since
        ]

    return retry_on_compaction(read)
