"""Detects severe issues, which guardrail events report: `{severity: severe, confirmed: true}`. Pure.

A report without a flag concerns the variation of its unit's last exposure, if that was within `LOOKBACK`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import HOUR, MINUTE
from contracts.flag_files.fields import GuardrailRule
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.metrics.findings import MIN_FINDING_SCORE
from contracts.text.formatting import with_article
from contracts.times import format_time
from signals.failures import Failures
from signals.rules.detector import ChartScale, Detector, RuleSeries, SignalNumbers, TimeRange, published_at
from signals.signal import OffsetRange, Signal
from signals.statistics.rollbacks import ROLLBACK_LOOKBACK, find_restarts
from signals.statistics.windows import STEP, count_by_window
from signals.store import QUIET_PERIOD
from signals.unit_values.observations import ALWAYS_SAMPLED_UNIT, EventArrays, concatenate
from signals.unit_values.observing import filter_by_kind, observe_rows
from signals.unit_values.sliding import LOOKBACK
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, map_entries, to_microseconds
from sinks.sql_text import literal
from unit_metrics.kernel.arrays import Floats, is_set, unit_time_keys
from unit_metrics.kernel.event_rows import ANY_VARIATION

_COLUMNS: Final = {"record_time", "guardrail", "severity", "confirmed", "values"}
_REPORT_COLUMNS: Final = ["flag_key", "event_time", "variation", "topic", "offset", *_COLUMNS]

_MILLISECOND: Final = 1_000
"""The times of signals are stored in whole milliseconds."""

_OUT_OF_ORDER: Final = 10 * MINUTE
"""Reports can arrive out of order, so a signal includes reports up to this much older than the one that raised it."""

_REPORTS: Final = """\
WITH flagged AS (  -- also the events after the fact window of their unit
  FROM (FROM all_events UNION ALL BY NAME FROM unjoined) WHERE flag_key = {flag}
), unflagged AS (  -- with the variation of their unit's last exposure
  SELECT unit_events.*, variation
  FROM unit_events
  ASOF JOIN (SELECT unit_id, variation, event_time AS exposed_at FROM flagged WHERE kind = 'exposure') AS exposures
    ON exposures.unit_id = unit_events.unit_id AND exposed_at <= event_time + INTERVAL {earliness} SECOND
  WHERE kind = 'guardrail' AND event_time < exposed_at + INTERVAL {lookback} HOUR
)
SELECT DISTINCT ON (event_time, unit_id, guardrail)
  event_time, variation, unit_id, guardrail, severity, values::VARCHAR AS report
FROM (FROM flagged UNION ALL BY NAME FROM unflagged)
WHERE variation = {variation} AND {conditions}
  AND abs(map_values(values)[1]) >= {score}  -- less than a half says no
  AND event_time >= '{since}'{until}
ORDER BY event_time"""

_FIRST_REPORTS: Final = """\
WITH reports AS ({reports}), traces AS (
  SELECT unit_id, event_time, trace_id FROM all_events
  WHERE flag_key = {flag} AND kind = 'exposure' AND trace_id IS NOT NULL AND unit_id IN (SELECT unit_id FROM reports)
)
SELECT count(*) OVER (), count(DISTINCT unit_id) OVER (), epoch_us(reports.event_time), unit_id, guardrail, trace_id
FROM reports ASOF LEFT JOIN traces USING (unit_id, event_time)  -- the last call before each report
ORDER BY reports.event_time, unit_id
LIMIT 100"""


class SevereIssueDetector(Detector[GuardrailRule]):
    """Fires for each variation at the first report."""

    kind = "severe_issue"
    lookback = QUIET_PERIOD + max(ROLLBACK_LOOKBACK, LOOKBACK)
    reads_tables = True
    columns = _COLUMNS

    def is_reported(self, events: pa.Table) -> Booleans:
        """Return which events report one of the rule's issues.

        Events with severity `info` do not. Nor do events whose value, a boolean, count or score, is below 0.5 in size.
        """
        is_issue = DictionaryColumn.encode(events["severity"]).where(self._accepts_severity)
        if self.rule.guardrails:
            is_issue &= DictionaryColumn.encode(events["guardrail"]).where(self.rule.guardrails.__contains__)
        if self.rule.confirmed:
            is_issue &= is_set(events["confirmed"])

        _, values, row = map_entries(events["values"])
        is_positive = np.zeros(len(events), bool)
        is_positive[row[np.abs(values.to_numpy()) >= MIN_FINDING_SCORE]] = True
        return is_issue & is_positive

    @property
    def keeps_unit_ids(self) -> bool:
        return False  # every report counts, whichever units are sampled

    def observe(self, events: pa.Table) -> EventArrays:
        """Return the reports of issues, and the exposures, which show a unit's variation and a variation's restart.

        Every report must be sampled, so `subject` has its unit. `rank` has its event time.
        """
        rows = events.filter(pa.array(self.is_reported(events)))
        reports = observe_rows(self.contract, rows)
        reports = replace(
            reports,
            time=published_at(rows),  # people may confirm an issue days later
            unit=np.full(len(rows), ALWAYS_SAMPLED_UNIT),
            value=np.ones(len(rows)),
            subject=reports.unit,
            rank=reports.time,
        )
        if "variation" not in events.column_names:
            return reports
        observations = concatenate([reports, observe_rows(self.contract, filter_by_kind(events, "exposure"))])
        return observations.at(observations.variation >= 0)

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        windows = time_range.window_ends()
        names = sorted(self.contract.variations)
        reports = attribute_reports(observations)
        reports = reports.at(reports.variation != ANY_VARIATION)
        new_reports = count_by_window(reports, reports.time + STEP, len(names), windows)
        recent_reports = count_by_window(reports, reports.time + QUIET_PERIOD, len(names), windows)

        def describe(variation: int, window: int) -> SignalNumbers:
            return {"events": new_reports[variation, window]}

        for variation, name in enumerate(names):
            yield RuleSeries(
                detector=self,
                variation=name,
                since=windows - STEP,
                until=windows,
                fires=new_reports[variation] > 0,
                units=np.zeros(len(windows)),  # this rule has no minimum number of units
                curve=new_reports[variation],
                describe=partial(describe, variation),
                is_over=partial(_is_over, observations, variation, recent_reports[variation], windows),
            )

    def summary(self, signal: Signal) -> str:
        return self._name_issue(signal.variation, " or ".join(self.rule.guardrails or ["severe finding"]))

    def _accepts_severity(self, severity: str | None) -> bool:
        return severity == self.rule.severity if self.rule.severity else severity != "info"

    def _name_issue(self, variation: str | None, issue: str) -> str:
        return f"{variation} had {with_article('confirmed ' * self.rule.confirmed + issue)}"

    def scale(self) -> ChartScale:
        events = "Confirmed events" if self.rule.confirmed else "Events"
        return ChartScale(f"{events} of {' or '.join(self.rule.guardrails or ['severe findings'])}", "events", 1)

    def query(self, signal: Signal) -> str:
        """Return a query for all reports of a signal so far."""
        conditions = ["severity = 'severe'" if self.rule.severity else "severity <> 'info'"]
        if self.rule.guardrails:
            conditions.append(f"guardrail IN ({', '.join(map(literal, self.rule.guardrails))})")
        if self.rule.confirmed:
            conditions.append("confirmed")
        return _REPORTS.format(
            flag=literal(signal.flag_key),
            variation=literal(signal.variation or ""),
            conditions=" AND ".join(conditions),
            score=MIN_FINDING_SCORE,
            earliness=ALLOWED_EARLINESS // 1_000_000,
            lookback=LOOKBACK // HOUR,
            since=format_time(signal.evidence.since - _OUT_OF_ORDER),
            until="" if signal.ended is None else f" AND event_time < '{format_time(signal.ended)}'",
        )

    def reports_query(self, signal: Signal) -> str:
        """Return a query for the first reports and their traces. Each row also has the total reports and units."""
        return _FIRST_REPORTS.format(reports=self.query(signal), flag=literal(signal.flag_key))

    def signal_reports(self, events: pa.Table, flag_keys: DictionaryColumn, partition: int) -> Iterator[Signal]:
        """Yield a signal for the first and the last report of each variation, among the events of any flags."""
        is_this_flag = flag_keys.where(self.contract.flag_key.__eq__)
        reports = events.filter(pa.array(is_this_flag & self.is_reported(events)))
        published = published_at(reports)
        variations = DictionaryColumn.encode(reports["variation"]).codes
        for variation in dict.fromkeys(variations.tolist()):
            rows = np.flatnonzero(variations == variation)
            first = rows[published[rows].argmin()]
            last = rows[published[rows].argmax()]
            for row in dict.fromkeys([first, last]):
                yield self._signal_report(reports.slice(row, 1), partition)

    def _signal_report(self, report: pa.Table, partition: int) -> Signal:
        """Return the signal of a single report, the row of a table."""
        [row] = report.select(["variation", "guardrail", "topic", "offset"]).to_pylist()
        happened = int(to_microseconds(report["event_time"])[0]) // _MILLISECOND * _MILLISECOND
        at = (int(published_at(report)[0]) // _MILLISECOND + 1) * _MILLISECOND
        signal = self.signal(row["variation"], happened, at, {"events": 1})
        offsets = OffsetRange(topic=row["topic"], partition=partition, first=row["offset"], last=row["offset"])
        signal = signal.with_evidence(until=happened + _MILLISECOND, offsets=(offsets,))
        return signal.model_copy(update={"summary": self._name_issue(row["variation"], row["guardrail"])})


def severe_issues(
    contracts: Iterable[Contract], events: Iterable[pa.RecordBatch], partition: int, failures: Failures | None = None
) -> Iterator[Signal]:
    """Yield signals for the events that a worker has just read, so that severe issues are reported within a second.

    A signal's time is when the issue was reported. Its evidence has the time when the issue happened.
    An error in one rule goes to `failures`, and stops no other rule.
    """
    batches = [batch.select(_REPORT_COLUMNS) for batch in events if batch["kind"][0].as_py() == "guardrail"]
    if not batches:
        return
    failures = failures or Failures()
    guardrails = pa.Table.from_batches(batches).unify_dictionaries()
    flag_keys = DictionaryColumn.encode(guardrails["flag_key"])
    for contract in contracts:
        for name, rule in contract.rollback_rules.items():
            if isinstance(rule, GuardrailRule):
                detector = SevereIssueDetector(contract, name, rule)
                with failures.attempt(f"look for severe issues with {detector.full_name}"):
                    yield from detector.signal_reports(guardrails, flag_keys, partition)


def attribute_reports(observations: EventArrays) -> EventArrays:
    """Return the reports. Those without a flag get their unit's variation, if it has a recent exposure."""
    reports = observations.at(~observations.is_exposure)
    unflagged = np.flatnonzero(reports.variation == ANY_VARIATION)
    exposures = observations.at(observations.is_exposure & np.isin(observations.unit, reports.subject[unflagged]))
    if not len(exposures):
        return reports

    exposures = exposures.by_unit()
    units, happened_at = reports.subject[unflagged], reports.rank[unflagged]
    latest_keys = unit_time_keys(units, happened_at + ALLOWED_EARLINESS)
    last = np.searchsorted(unit_time_keys(exposures.unit, exposures.time), latest_keys, side="right") - 1
    is_recent = (last >= 0) & (exposures.unit[last] == units) & (happened_at - exposures.time[last] < LOOKBACK)

    variation = reports.variation.copy()
    variation[unflagged[is_recent]] = exposures.variation[last[is_recent]]
    return replace(reports, variation=variation)


def _is_over(
    observations: EventArrays, variation: int, recent_reports: Floats, windows: Integers, signal: Signal
) -> Booleans:
    """Return in which sliding windows a signal ends: after `QUIET_PERIOD` without a report, or at a restart.

    A restart means that the variation gets traffic again after a pause.

    A rollback alone does not end the signal, since reviewers keep confirming earlier answers.
    """
    is_quiet: Booleans = (recent_reports == 0) & (windows > signal.time + QUIET_PERIOD)
    since = max(signal.time, int(windows[0]) - QUIET_PERIOD)
    restarted = find_restarts(observations.at(observations.is_exposure), variation, since, int(windows[-1]))
    return is_quiet | np.isin(windows, restarted)
