"""Explains a rollback signal: what the rule has measured around it, a query that shows it, and affected units."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.times import format_time
from signals.backtest import backtest_rule, latest_contract, read_history, with_timeline
from signals.concentration import locate_incident
from signals.incidents import Incident
from signals.rules.detector import Detector, wait_of
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.kinds import detectors_of
from signals.rules.severe_issue import SevereIssueDetector
from signals.signal import Signal
from sinks.sql_text import literal
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.views import read_with_retries

_WINDOWS_BEFORE: Final = 6  # windows before the signal that are shown
_WINDOWS_AFTER: Final = 2
_MAX_TRACES: Final = 5

_TRACES: Final = """\
{units}, affected AS (
  SELECT unit_id, max({harm}) AS harm
  FROM units
  WHERE variation = {variation}
  GROUP BY unit_id
), exposed AS (  -- the exposure of each unit that went wrong, else the last one
  SELECT unit_id, trace_id, event_time
  FROM all_events
  WHERE flag_key = {flag} AND variation = {variation} AND kind = 'exposure' AND event_time < '{until}'
  QUALIFY row_number() OVER (
    PARTITION BY unit_id ORDER BY fallback_used OR coalesce(failed, false) DESC, trace_id IS NULL, event_time DESC
  ) = 1
)
SELECT unit_id, trace_id
FROM exposed JOIN affected USING (unit_id)
WHERE harm IS NOT NULL
ORDER BY harm DESC, trace_id IS NULL, event_time DESC
LIMIT {limit}"""


def explain_incident(lake: str | Path, incident: Incident, signal: Signal, through: Instant = 0) -> dict[str, Any]:
    """Return the explanation of one of an incident's signals, with the incident and where it is.

    Its curves go on beyond the time `through`, such as that of the incident's last stop. Then they also go back to
    the incident's first signal, by an hour at most.
    """
    where = locate_incident(lake, latest_contract(lake, incident.flag_key), incident)
    first = max(incident.time, signal.time - HOUR) if through else signal.time
    return explain_signal(lake, signal, (first, through)) | {"incident": incident.to_json(), "where": where}


def explain_signal(lake: str | Path, signal: Signal, shown: tuple[Instant, Instant] = (NEVER, 0)) -> dict[str, Any]:
    """Return the signal, its rule with curves, a query, and traces of the units that are affected most.

    Rule and query are None if the rule or its exclusion no longer exists. `incidents` has a severe issue's reports.
    The curves also cover the times `shown`.
    """
    contract = latest_contract(lake, signal.flag_key)
    details: dict[str, Any] = {"rule": None, "query": None, "traces": [], "incidents": None}
    for detector in detectors_of(contract):
        if detector.name != signal.rule:
            continue
        if not signal.is_about_excluded_users:
            details = _explain_rule(lake, signal, detector.explaining(signal), shown)
        for watcher in watchers_of_exclusions(detector):
            if watcher.scope(signal.variation) == signal.scope:
                details = _explain_rule(lake, signal, watcher, shown)
    return {"signal": signal.model_dump(mode="json", by_alias=True), "owner": contract.owner, **details}


def curves_until(signal: Signal, through: Instant) -> Instant:
    """Return when the curves of a signal end, if they are to show a time."""
    return max(signal.time, min(through, signal.time + DAY)) + _WINDOWS_AFTER * _window_length(signal)


def _window_length(signal: Signal) -> Duration:
    return min(signal.evidence.until - signal.evidence.since, DAY)


def _explain_rule(
    lake: str | Path, signal: Signal, detector: Detector[Any], shown: tuple[Instant, Instant]
) -> dict[str, Any]:
    first, through = shown
    bound = signal.evidence.bound
    # The flag file's threshold or kind of rule may have changed since the signal.
    if bound is not None and detector.bound is not None:
        detector = detector.with_rule(**{detector.bound_field: bound})
    length = _window_length(signal)
    since = min(signal.time - _WINDOWS_BEFORE * length, first - _WINDOWS_AFTER * length)
    until = curves_until(signal, through)
    since = min(since, signal.evidence.since) - wait_of(signal)
    history = read_history(lake, [detector], detector.contract.version, since, until)
    history = replace(history, until=max(history.until, signal.time))
    traces: list[tuple[str, str | None]] = []
    if affected := detector.harm_sql(signal):
        query = traces_query(signal, *affected)
        with read_with_retries(lake, lambda connection: connection.sql(query).fetchall(), flag=signal.flag_key) as rows:
            traces = rows

    reports = _read_reports(lake, signal, detector) if isinstance(detector, SevereIssueDetector) else None
    if reports:
        traced = {report["unit_id"]: report["trace_id"] for report in reports["first"] if report["trace_id"]}
        traces = [*traced.items()][:_MAX_TRACES]
    return {
        "incidents": reports,
        "rule": with_timeline(backtest_rule(detector, history), detector, history) if history.event_count else None,
        "query": detector.query(signal),
        "traces": [{"unit_id": unit, "trace_id": trace} for unit, trace in traces],
    }


def _read_reports(lake: str | Path, signal: Signal, detector: SevereIssueDetector) -> dict[str, Any] | None:
    """Return how many reports and units a severe issue has, and the first reports; None before their checkpoint."""
    query = detector.reports_query(signal)
    with read_with_retries(lake, lambda connection: connection.sql(query).fetchall(), flag=signal.flag_key) as rows:
        first = [
            {"time": format_time(time), "unit_id": unit, "guardrail": guardrail, "trace_id": trace}
            for _, _, time, unit, guardrail, trace in rows
        ]
        return {"reports": rows[0][0], "units": rows[0][1], "first": first} if rows else None


def traces_query(signal: Signal, units: str, harm: str) -> str:
    """Return a query for the traces of the most affected units. `units` and `harm` come from `Detector.harm_sql`."""
    return _TRACES.format(
        units=units,
        harm=harm,
        limit=_MAX_TRACES,
        flag=literal(signal.flag_key),
        variation=literal(signal.variation or ""),
        until=format_time(signal.evidence.until),
    )
