"""Counts the dead letters of a flag or of the whole lake. Their content is only in Kafka."""

from operator import attrgetter
from typing import Final

import duckdb

from readout.dead_letter_result import DeadLetterCount
from readout.observe.relay import may_affect_flag
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.relay_losses import RelayLetter, RelayLosses, merge_letters, read_relay_losses
from sinks.snapshot import TableSelection
from sinks.storage import open_storage
from unit_metrics.views import query_tables

_COUNTS: Final = """
    WITH letters AS (
        SELECT reason, flag_key, variation, field, topic, partition, "offset", record_time AS time
        FROM refused
        WHERE ($flag IS NULL OR flag_key = $flag) AND reason <> 'rerouted'
        UNION ALL
        SELECT reason, flag_key, variation, NULL, topic, partition, "offset", event_time
        FROM unjoined
        WHERE ($flag IS NULL OR flag_key = $flag) AND reason IN ('late', 'no_exposure')
    )
    SELECT
        reason, flag_key, variation, field,
        count(*), count(*) FILTER (time > now() - INTERVAL 1 HOUR), epoch_us(max(time)) AS newest,
        arg_max(concat_ws('/', topic, partition, "offset"), time)
    FROM letters
    GROUP BY reason, flag_key, variation, field, topic
    ORDER BY newest DESC, reason, flag_key, variation, field
"""


def count_dead_letters(lake: str, flag_key: str | None) -> list[DeadLetterCount]:
    """Return the counts of a flag or of all records, the most recent first. Raises the errors of `query_tables`."""

    def read(connection: duckdb.DuckDBPyConnection) -> list[DeadLetterCount]:
        return [DeadLetterCount(*row) for row in connection.execute(_COUNTS, {"flag": flag_key}).fetchall()]

    return query_tables(lake, read, TableSelection(("refused", "unjoined"), flag=flag_key))


def count_refused_by_flag(lake: str) -> dict[str | None, int]:
    """Return how many refused records name each flag, known or not. Raises the errors of `query_tables`."""
    query = "SELECT flag_key, count(*) FROM refused WHERE reason <> 'rerouted' GROUP BY flag_key"
    return query_tables(lake, lambda connection: dict(connection.sql(query).fetchall()), TableSelection(["refused"]))


def count_relay_letters(lake: str, flag_key: str | None) -> list[RelayLetter]:
    """Return the relay's dead letters that may concern a flag, or all: one per topic and reason, the newest first."""
    storage = open_storage(lake)
    letters = (read_relay_losses(storage) or RelayLosses()).letters
    if letters and flag_key is not None:
        contracts = stored_contracts(storage, newest_manifests(storage), flag_key)
        if not contracts:
            return []
        newest = contracts[-1]
        letters = [letter for letter in letters if any(may_affect_flag(event, newest) for event in letter.lost)]
    merged = merge_letters(letters, attrgetter("topic", "reason"))
    return sorted(merged, key=attrgetter("timestamp"), reverse=True)
