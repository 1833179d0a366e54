"""Counts the dead letters that still need a person, from the lake. `evidence dlq` selects from the same view."""

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

import duckdb
import pyarrow as pa

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from contracts.times import to_datetime
from contracts.wire.positions import BLOCK_SIZE, PositionSet, format_position
from readout.dead_letter_result import DeadLetterCount, DeadLetterStep, OpenDeadLetters
from readout.observe.data_quality.orphans import letters_with_exposure
from readout.observe.data_quality.relay import may_affect_flag
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.folders import Folder
from sinks.relay_losses import RelayLetter, RelayLosses, merge_letters, read_relay_losses
from sinks.replay_ledger import settled_positions
from sinks.snapshot import TableSelection
from sinks.storage import open_storage
from unit_metrics.views import query_tables

LETTER_TABLES: Final = ("refused", "unjoined")

_LETTERS: Final = f"""
    CREATE VIEW letters AS
    WITH records AS (
        SELECT
            generation, topic, partition, "offset", reason, stage, flag_key, variation, unit_id, field,
            epoch_us(record_time) AS record_time,
            epoch_us(coalesce(rejected_at, record_time)) AS time, true AS is_dead_letter
        FROM refused
        WHERE reason <> 'rerouted'
        UNION ALL BY NAME
        SELECT
            generation, topic, partition, "offset", reason, 'close' AS stage, flag_key, variation, unit_id, event_id,
            checksum, value, epoch_us(event_time) AS record_time, epoch_us(coalesce(rejected_at, event_time)) AS time,
            coalesce(is_dead_letter, true) AS is_dead_letter
        FROM unjoined
        WHERE reason IN ('late', 'no_exposure')
    )
    SELECT * EXCLUDE (block, bits), (coalesce(bits, 0) >> ("offset" % {BLOCK_SIZE})::UBIGINT) & 1 = 1 AS is_listed
    FROM (SELECT *, "offset" // {BLOCK_SIZE} AS block FROM records)
    LEFT JOIN listed USING (generation, topic, partition, block)
"""  # noqa: S608 - our own SQL

_OPEN_LETTERS: Final = "CREATE VIEW open_letters AS FROM letters WHERE is_dead_letter AND NOT is_listed"

_GROUPS: Final = """
    SELECT
        reason, flag_key, variation, field, count(*), count(*) FILTER (time > $hour_ago), max(time),
        arg_max((generation, topic, partition, "offset"), (time, "offset")), min(time), topic
    FROM open_letters
    GROUP BY reason, flag_key, variation, field, topic
    -- As in `evidence dlq ls`, those that may need no person come last.
    ORDER BY reason = 'late', reason = 'no_exposure', count(*) DESC, topic, reason, flag_key, variation, field
"""

_MINUTES: Final = """
    SELECT least(time, $now) // $minute * $minute, concat_ws(': ', reason, field), count(*)
    FROM open_letters
    WHERE time >= $since
    GROUP BY ALL
"""

POSITION_BLOCK: Final = pa.struct(
    {"generation": pa.int32(), "topic": pa.string(), "partition": pa.int32(), "block": pa.int64(), "bits": pa.uint64()}
)

_STEP_BY_SPAN: Final = {HOUR: MINUTE, DAY: 30 * MINUTE, 14 * DAY: 6 * HOUR}


class DeadLetterCounter:
    """Counts the open dead letters for a long-running process. It reads the ledger again only after a change."""

    def __init__(self, lake: str) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._ledger_files: Sequence[str] = ()
        self._in_ledger = PositionSet()

    def count(self, now: Instant) -> OpenDeadLetters:
        """Return the open letters of all flags at `now`. Raises the errors of `query_tables`."""
        ledger_files = self._storage.list(Folder.REPLAYS)
        if ledger_files != self._ledger_files:
            self._in_ledger = settled_positions(self._storage)
            self._ledger_files = ledger_files

        letters = self._count_except(self._in_ledger, now)
        if all(group.reason != "no_exposure" for group in letters.groups):
            return letters

        settled = letters_with_exposure(self._lake)
        settled.add_blocks(self._in_ledger.blocks())
        return self._count_except(settled, now)

    def _count_except(self, settled: PositionSet, now: Instant) -> OpenDeadLetters:
        # An import of dates that its flag already has is late by nature, and readouts count it.
        is_imported = all(manifest.is_local for manifest in newest_manifests(self._storage))

        def read(connection: duckdb.DuckDBPyConnection) -> OpenDeadLetters:
            create_letter_view(connection, listed=settled)
            connection.execute(_OPEN_LETTERS + (" AND reason <> 'late'" if is_imported else ""))

            groups = []
            rows = connection.execute(_GROUPS, {"hour_ago": now - HOUR}).fetchall()
            for *counts, newest, position, first, topic in rows:
                counts += [to_datetime(newest), format_position(position), to_datetime(first), topic]
                groups.append(DeadLetterCount(*counts))

            parameters = {"now": now, "minute": MINUTE, "since": now - max(_STEP_BY_SPAN)}
            minutes = connection.execute(_MINUTES, parameters).fetchall()
            step, steps = _over_time(minutes, now)
            return OpenDeadLetters(groups, step // 1_000_000, steps)

        return query_tables(self._lake, read, TableSelection(LETTER_TABLES))


def create_letter_view(connection: duckdb.DuckDBPyConnection, listed: PositionSet) -> None:
    """Create the view `letters` of the `LETTER_TABLES`. A row is a record that was refused, late or without exposure.

    `is_dead_letter` says whether a worker has sent its dead letter, and `is_listed` whether `listed` has its position.
    """
    connection.register("listed", pa.Table.from_struct_array(pa.array(listed.blocks(), POSITION_BLOCK)))
    connection.execute(_LETTERS)


def count_relay_letters(lake: str, flag_key: str | None) -> list[RelayLetter]:
    """Return the relay's open dead letters of a flag, or of all flags: one per topic and reason, the newest first."""
    storage = open_storage(lake)
    losses = read_relay_losses(storage) or RelayLosses()
    letters = [letter for letter in losses.letters if not letter.is_dismissed]
    if letters and flag_key is not None:
        contracts = stored_contracts(storage, newest_manifests(storage), flag_key)
        if not contracts:
            return []
        newest = contracts[-1]
        letters = [letter for letter in letters if any(may_affect_flag(event, newest) for event in letter.lost)]
    merged = merge_letters(letters, attrgetter("topic", "reason"))
    return sorted(merged, key=attrgetter("timestamp"), reverse=True)


def _over_time(minutes: Sequence[tuple[int, str, int]], now: Instant) -> tuple[Duration, list[DeadLetterStep]]:
    """Return the length of a step, and the steps. `minutes` has the start, fault and count of each minute."""
    if not minutes:
        return MINUTE, []

    age = now - min(start for start, _, _ in minutes)
    span = next((span for span in _STEP_BY_SPAN if age <= span), max(_STEP_BY_SPAN))
    step = _STEP_BY_SPAN[span]

    step_numbers = range((now - span) // step, now // step + 1)
    faults = {number: Counter[str]() for number in step_numbers}
    for start, fault, count in minutes:
        faults[start // step][fault] += count
    return step, [DeadLetterStep(to_datetime(number * step), dict(counts)) for number, counts in faults.items()]
