"""Finds candidates that users got before the first live state."""

from collections.abc import Iterator
from typing import Final

from contracts.durations import DAY, MINUTE
from contracts.releases.steps import Step
from contracts.times import to_datetime, to_microseconds
from readout.observed import EarlyTraffic
from sinks.sql_text import literal
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import covering
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.reader import SnapshotReader

PROPAGATION: Final = 2 * MINUTE
"""How long services may take to follow a step."""

_ELIGIBLE_EXPOSURE: Final = """
    SELECT 1
    FROM source.records
    WHERE flag_key = {flag_key} AND kind = 'exposure' AND variation = {variation} AND NOT ({is_excluded})
        AND epoch_us(event_time) >= {since} AND epoch_us(event_time) < {until}
    LIMIT 1
"""


def find_early_traffic(
    reader: SnapshotReader, experiment: FlagExperiment, last_step: Step | None = None
) -> Iterator[EarlyTraffic]:
    """Yield each candidate that had exposures before the first live state, as when a flag was switched on early.

    `last_step` is the last step that a release plan has taken. The log explains the traffic up to that step. Later
    traffic suggests that steps are lost, as in a lake that was rebuilt.

    The calls of an earlier route belong to another candidate with the same name. Users whom the flag file excludes,
    such as testers, may try a candidate at any time.
    """
    traffic = experiment.traffic
    contract = experiment.contract
    if not contract.control:
        return

    explained_until = to_microseconds(last_step.since) + PROPAGATION if last_step and last_step.since else 0
    before_live = TimeSpan(explained_until, contract.live_since).intersection(experiment.span)
    is_early = before_live.contains(traffic.last) & experiment.is_since_start
    skipped_until = experiment.skipped_until or 0
    counted_since = to_datetime(skipped_until) if skipped_until > explained_until else None
    # A flag that is used again may have had no calls for a month. Then its new flag file is the last sign of life.
    last_activity = max(int(traffic.last.max(initial=0)), experiment.calendar.changed_at.get(contract.version, 0))

    for name in contract.candidates:
        rows = is_early & traffic.is_variation(name) & ~experiment.calls_of_earlier_routes(name)
        extent = traffic.extent(rows)
        if extent and has_eligible_users(reader, experiment, name, extent):
            is_recent = last_activity - extent.until < DAY
            last_call = to_datetime(extent.until - 1)  # `until` is exclusive
            yield EarlyTraffic(name, int(traffic.calls[rows].sum()), last_call, is_recent, counted_since)


def has_eligible_users(reader: SnapshotReader, experiment: FlagExperiment, variation: str, span: TimeSpan) -> bool:
    """Return whether a variation's calls in a span may include a user whom the flag file does not exclude."""
    contract = experiment.contract
    excludes_users = contract.excludes_anyone
    lacks_events = span.since < experiment.traffic.events_since
    if not excludes_users or lacks_events:
        return True
    query = _ELIGIBLE_EXPOSURE.format(
        flag_key=literal(contract.flag_key),
        variation=literal(variation),
        is_excluded=is_excluded_sql(contract),
        since=span.since,
        until=span.until,
    )
    with covering(reader, span) as days:
        return bool(days.query(query))
