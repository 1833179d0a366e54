"""The dead letters of a flag, as the lake has recorded them. Their content is only in Kafka."""

from typing import Final, NamedTuple

import duckdb

from contracts.times import to_datetime
from readout.unit.words import REASONS
from readout.web.site import render
from sinks.query.snapshot import Selection
from sinks.views import query_tables

_COUNTS: Final = """
    WITH letters AS (
        SELECT reason, variation, topic, partition, "offset", record_time AS time
        FROM refused
        WHERE flag_key = $flag AND reason <> 'rerouted'
        UNION ALL
        SELECT reason, variation, topic, partition, "offset", event_time
        FROM unjoined
        WHERE flag_key = $flag AND reason IN ('late', 'no_exposure')
    )
    SELECT
        reason, variation, count(*), count(*) FILTER (time > now() - INTERVAL 1 HOUR), epoch_us(max(time)) AS newest,
        arg_max(concat_ws('/', topic, partition, "offset"), time)
    FROM letters
    GROUP BY reason, variation, topic
    ORDER BY newest DESC, reason, variation
"""


class DeadLetterCount(NamedTuple):
    """The dead letters of one reason, variation and topic."""

    reason: str
    variation: str | None
    records: int
    in_last_hour: int
    newest: int
    """µs."""
    example: str
    """The position of the newest one, as `evidence dlq show` takes it."""


def count_dead_letters(lake: str, flag_key: str) -> list[DeadLetterCount]:
    """Return the counts of a flag, the most recent first. Raises what `query_tables` raises."""

    def read(connection: duckdb.DuckDBPyConnection) -> list[DeadLetterCount]:
        return [DeadLetterCount(*row) for row in connection.execute(_COUNTS, {"flag": flag_key}).fetchall()]

    return query_tables(lake, read, Selection(("refused", "unjoined"), flag=flag_key))


def dead_letters_page(lake: str, flag_key: str) -> str:
    """Return the page of a flag's dead letters."""
    counts = count_dead_letters(lake, flag_key)
    return render(
        "dead_letters.html", "../", flag_key=flag_key, counts=counts, reasons=REASONS, to_datetime=to_datetime
    )
