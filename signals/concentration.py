"""Finds where an incident is: the attribute, route or setting that most of its harmed requests share.

It is computed on request, and it decides nothing. `statistics/concentration.py` tells a finding from chance.
"""

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import duckdb
import pyarrow as pa

from contracts.durations import DAY, MINUTE, Instant
from contracts.events import UNNAMED
from contracts.flag_files.fields import FailureRule
from contracts.flags import Contract
from signals.incidents import Incident, last_end
from signals.rules.harms import LIMIT_KEYS, Harm
from signals.signal import Signal
from signals.statistics.concentration import Trait, find_concentration
from signals.unit_values.requests import REQUEST_COLUMNS
from sinks.formats.arrays import Booleans
from sinks.sql_text import literal, quote_identifier
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.eligibility import is_excluded
from unit_metrics.kernel.requests import Requests
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.views import read_with_retries

_ROUTE_FIELDS: Final = {
    "model_route": "modelRoute",
    "prompt_version": "promptVersion",
    "retrieval_profile": "retrievalProfile",
}
_COLUMNS: Final = {*REQUEST_COLUMNS, *_ROUTE_FIELDS, "attributes", "settings"}

_MAX_EVENTS: Final = 100_000
"""Beyond this, a sample of the units is read."""

_EVENTS_SQL: Final = """
    WITH records AS (
        FROM events
        UNION ALL BY NAME FROM open_events
        UNION ALL BY NAME FROM unjoined
        WHERE (reason <> 'duplicate' OR "values"['evidence.version'] IS NOT NULL) AND kind IS NOT NULL
    ),
    of_flag AS (
        FROM records
        WHERE flag_key = {flag} AND variation = {variation}
            AND event_time >= make_timestamptz(?) AND event_time < make_timestamptz(?)
    )
    SELECT {columns}
    FROM (
        FROM of_flag
        UNION ALL BY NAME FROM unit_events
        WHERE kind = 'outcome' AND user_request_id IN (SELECT user_request_id FROM of_flag)
    )
"""


def locate_incident(lake: str | Path, contract: Contract, incident: Incident) -> dict[str, Any] | None:
    """Return the trait that most of an incident's harmed requests have, and its shares; None if there is none.

    It looks at the kind of harm of the main signal about single requests, within a day of that signal.
    """
    signals = [signal for signal in incident.signals if _harm_name(signal)]
    if not signals or incident.variation not in contract.variations:
        return None
    signal = Incident(incident.id, signals).main_signal

    since = max(min(map(_onset, signals)), signal.time - DAY)
    until = min(last_end(signals) or NEVER, signal.time + DAY)
    events = _read_events(lake, signal, TimeSpan(since, until))
    if not signal.is_about_excluded_users:
        is_exposure = events["kind"].to_numpy() == "exposure"
        events = events.filter(~(is_exposure & is_excluded(contract, events)))
    if not len(events):
        return None

    requests = CallEvents.of(contract, events).requests()
    exposures = events.select(["attributes", "settings", *_ROUTE_FIELDS]).take(requests.last_attempt)
    # The route of a fallback is its result, and not its place.
    traits = [dict(_traits(exposure, with_route=signal.kind != "fallbacks")) for exposure in _rows(exposures)]
    found = find_concentration(requests.start, requests.unit, _is_harmed(signal, contract, requests), traits)
    if found is None:
        return None
    return {
        "harm": _harm_name(signal),
        "source": found.trait.source,
        "name": found.trait.name,
        "value": found.value,
        "share_of_harm": round(found.share_of_harm, 4),
        "share_of_requests": round(found.share_of_requests, 4),
    }


def _read_events(lake: str | Path, signal: Signal, span: TimeSpan) -> pa.Table:
    """Read the events of a signal's variation in a span of time, or those of a sample of its units."""
    names = ", ".join(map(quote_identifier, _COLUMNS - {"record_time"}))
    query = _EVENTS_SQL.format(columns=names, flag=literal(signal.flag_key), variation=literal(signal.variation or ""))

    def read(connection: duckdb.DuckDBPyConnection) -> pa.Table:
        [(count,)] = connection.sql(f"SELECT count(*) FROM ({query})", params=[*span]).fetchall()  # noqa: S608 - quoted
        one_in = max(math.ceil(count / _MAX_EVENTS), 1)
        return connection.sql(f"{query} WHERE hash(unit_id) % {one_in} = 0", params=[*span]).to_arrow_table()

    with read_with_retries(lake, read, flag=signal.flag_key, flag_views=False) as events:
        return events


def _harm_name(signal: Signal) -> str | None:
    """Return what a signal's harmed requests are called; None if its rule does not judge single requests."""
    if signal.kind in {"failures", "fallbacks"}:
        return signal.kind
    if signal.kind == "gross_harm":
        return f"{Harm.of(signal).kind} answers"
    return None


def _is_harmed(signal: Signal, contract: Contract, requests: Requests) -> Booleans:
    if signal.kind == "fallbacks":
        return requests.fallback
    if signal.kind == "failures":
        rule = contract.rollback_rules.get(signal.rule)
        counts_cancelled = not isinstance(rule, FailureRule) or rule.cancelled
        return ~requests.is_answered if counts_cancelled else requests.failed

    harm = Harm.of(signal)
    if harm.kind == "unusable":
        return ~requests.is_usable & ~(requests.cancelled & harm.without_cancelled)
    values = requests.latency if harm.kind == "slow" else requests.cost
    return requests.is_usable & (values > signal.evidence.numbers[LIMIT_KEYS[harm.kind]])


def _onset(signal: Signal) -> Instant:
    """Return when a signal's harm began, as far as that is known."""
    minutes = signal.evidence.numbers.get("incident_minutes")
    return signal.evidence.since if minutes is None else signal.time - round(minutes * MINUTE)


def _rows(table: pa.Table) -> Iterator[dict[str, Any]]:
    """Yield the rows of a table, with few of them in memory as objects."""
    for batch in table.to_batches(max_chunksize=1_000):
        yield from batch.to_pylist()


def _traits(exposure: dict[str, Any], *, with_route: bool) -> Iterator[tuple[Trait, str]]:
    for name, value in exposure["attributes"] or ():
        yield Trait("attribute", name), value
    if not with_route:
        return

    for column, name in _ROUTE_FIELDS.items():
        if exposure[column] not in {None, UNNAMED}:  # a failure is the cause of an unnamed route, not its result
            yield Trait("route", name), exposure[column]
    for name, value in json.loads(exposure["settings"] or "{}").items():
        yield Trait("setting", name), value
