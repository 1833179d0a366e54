"""Detects severe issues, which guardrail events report: `{severity: severe, confirmed: true}`. Pure.

A report whose variation is uncertain gives a warning for the whole flag, and rolls nothing back. So does a check whose
values and severities disagree: once per check, the warning asks which of the two decides.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE
from contracts.events import UNASSIGNED_EVENT
from contracts.flag_files.fields import GuardrailRule
from contracts.flags import ALLOWED_EARLINESS, Contract
from contracts.metrics.findings import (
    LOW_VALUE_QUESTION,
    MIN_FINDING_SCORE,
    describe_high_passes,
    low_value_answers,
    min_finding_size,
)
from contracts.text.formatting import with_article
from contracts.times import format_time
from signals.failures import Failures
from signals.rules.detector import ChartScale, Detector, RuleSeries, SignalNumbers, TimeRange, published_at
from signals.signal import CHECK_PREFIX, Action, OffsetRange, Signal
from signals.statistics.rollbacks import ROLLBACK_LOOKBACK, find_restarts
from signals.statistics.windows import STEP, count_by_window
from signals.store import QUIET_PERIOD
from signals.unit_values.findings import DURING_REQUEST, CheckResult, FindingArrays, attribute_findings, release_start
from signals.unit_values.observations import ALWAYS_SAMPLED_UNIT, EventArrays, concatenate
from signals.unit_values.observing import filter_by_kind
from signals.unit_values.sliding import LOOKBACK
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, number_lookup, to_microseconds
from sinks.sql_text import literal, string_list
from unit_metrics.kernel.arrays import NEVER, Floats, hash_texts

_COLUMNS: Final = {"record_time", "guardrail", "severity", "confirmed", "values", "user_request_id", "trace_id"}
_REPORT_COLUMNS: Final = ["flag_key", "unit_id", "event_time", "variation", "topic", "offset", *_COLUMNS]

_MILLISECOND: Final = 1_000
"""The times of signals are stored in whole milliseconds."""

_OUT_OF_ORDER: Final = 10 * MINUTE
"""Reports can arrive out of order, so a signal includes reports up to this much older than the one that raised it."""

_UNKNOWN_REQUESTS: Final = "unknown_requests"
"""A key of a warning's numbers: how many of its reports name a request that the lake lacks."""

_HIGH_PASSES: Final = "high_passes"
"""A key of a warning's numbers, with the value 1: its check `has_high_passes`, and no low value yet."""

_REPORTS: Final = """\
WITH flagged AS (  -- also the events after the fact window of their unit
  FROM (FROM all_events UNION ALL BY NAME FROM unjoined) WHERE flag_key = {flag}
), unflagged AS (  -- with the variations of the request that they name, or else of their unit in the release
  SELECT report.*, (
    SELECT coalesce(
      list(DISTINCT variation) FILTER (user_request_id = report.user_request_id),
      list(DISTINCT variation) FILTER (trace_id = report.trace_id),
      list(DISTINCT variation) FILTER (
        epoch(report.event_time) - epoch(event_time) BETWEEN -{earliness} AND {during_request}
        AND (user_request_id = report.user_request_id) IS NOT FALSE
      ),
      list(DISTINCT variation) FILTER (
        event_time BETWEEN '{release_start}' AND report.event_time + INTERVAL {earliness} SECOND
        AND (user_request_id = report.user_request_id) IS NOT FALSE
      )
    )
    FROM flagged WHERE kind = 'exposure' AND unit_id = report.unit_id
      AND (NOT source.is_unassigned(report.attributes) OR user_request_id = report.user_request_id)
  ) AS variations, greatest(event_time, record_time) AS reported_at,
  if(source.is_unassigned(report.attributes), EXISTS (  -- whether they share a trace with a candidate
    FROM flagged WHERE kind = 'exposure' AND unit_id = report.unit_id AND list_contains({candidates}, variation)
      AND trace_id = report.trace_id
  ), EXISTS (  -- whether their unit had a candidate, and no request has their ID
    FROM flagged WHERE kind = 'exposure' AND unit_id = report.unit_id AND list_contains({candidates}, variation)
      AND event_time BETWEEN '{release_start}' AND report.event_time + INTERVAL {earliness} SECOND
  ) AND NOT EXISTS (
    FROM (FROM all_events UNION ALL BY NAME FROM unit_events)
    WHERE (kind = 'exposure' OR event = '{unassigned}')
      AND unit_id = report.unit_id AND user_request_id = report.user_request_id
  )) AS is_unmatched
  FROM unit_events AS report WHERE kind = 'guardrail'
), checks AS (
  SELECT *, abs(map_values(values)[1]) AS size, variations IS NULL AND is_unmatched AS has_unknown_request
  FROM (SELECT *, [variation] AS variations, event_time AS reported_at FROM flagged UNION ALL BY NAME FROM unflagged)
  WHERE kind = 'guardrail'
)
SELECT DISTINCT ON (event_time, unit_id, guardrail)
  event_time, array_to_string(list_sort(variations), ' or ') AS variation, unit_id, guardrail, severity,
  values::VARCHAR AS report
FROM checks
WHERE {conditions}
  AND reported_at >= '{since}'{until}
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
    keeps_unit_ids = False  # every report counts, whichever units are sampled
    columns = _COLUMNS

    def observe_nothing(self) -> FindingArrays:
        return FindingArrays.empty()

    def observe(self, events: pa.Table) -> FindingArrays:
        """Return what may report an issue, and the exposures, which show a unit's variation and a variation's restart.

        Sampling keeps all findings. Low values are kept too, but sampled: the milder events that put them in doubt may
        arrive in another batch.
        """
        checks = self._observe_checks(filter_by_kind(events, "guardrail"))
        always_sampled = replace(checks, unit=np.full_like(checks.unit, ALWAYS_SAMPLED_UNIT))
        observations = concatenate([always_sampled.findings, checks.at(checks.is_low), always_sampled.tally()])
        if "variation" not in events.column_names:
            return observations
        observations = concatenate([observations, FindingArrays.of(self.contract, filter_by_kind(events, "exposure"))])
        return observations.at(observations.variation >= 0)

    def _observe_checks(self, events: pa.Table) -> FindingArrays:
        """Return a row for each guardrail event."""
        rows = FindingArrays.of(self.contract, events)
        guardrails, severities = (DictionaryColumn.encode(events[name]) for name in ("guardrail", "severity"))
        sizes = np.abs(number_lookup(events["values"], "value").fill_null(0).to_numpy())
        min_sizes = np.array([min_finding_size(self.contract, name) for name in guardrails.values])[guardrails.codes]

        is_watched = guardrails.where(lambda name: not self.rule.guardrails or name in self.rule.guardrails)
        counts = is_watched & (rows.is_confirmed | (not self.rule.confirmed))
        counts &= severities.where(lambda severity: severity != "info" and self.rule.severity in {None, severity})
        is_severe = severities.where(lambda severity: severity == "severe")
        is_info = severities.where(lambda severity: severity == "info")
        is_undeclared = is_watched & guardrails.where(lambda name: name not in self.contract.flag.findings)
        results = {
            CheckResult.FINDING: counts & (sizes >= min_sizes),
            CheckResult.LOW_VALUE: counts & is_undeclared & is_severe,
            CheckResult.LOW_WARNING: counts & is_undeclared,
            CheckResult.HIGH_INFO: is_undeclared & is_info & (sizes >= min_sizes),
            CheckResult.INFO: is_undeclared & is_info,
            CheckResult.WARNING: is_undeclared & ~is_severe,
        }
        return replace(
            rows,
            time=published_at(events),  # people may confirm an issue days later
            value=sizes,
            label=np.select([*results.values()], [*results], CheckResult.IGNORED).astype(np.int16),
            key=hash_texts(events["guardrail"]),
            guardrail=np.array(guardrails.values, object)[guardrails.codes],
            subject=rows.unit,
            rank=rows.time,
        )

    def watch(self, observations: FindingArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        windows = time_range.window_ends()
        names = [*sorted(self.contract.variations), None]
        reports = attribute_findings(self.contract, observations.findings, observations)
        new_reports = count_by_window(reports, reports.time + STEP, len(names), windows)
        recent_reports = count_by_window(reports, reports.time + QUIET_PERIOD, len(names), windows)
        unknown = reports.at(reports.has_unknown_request)
        new_unknown = count_by_window(unknown, unknown.time + STEP, len(names), windows)

        def describe(variation: int, window: int) -> SignalNumbers:
            numbers = {"events": new_reports[variation, window], _UNKNOWN_REQUESTS: new_unknown[variation, window]}
            return {name: count for name, count in numbers.items() if count}

        for variation, name in enumerate(names):
            if name or recent_reports[variation].any() or self.scope(None) in time_range.open_scopes:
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
        yield from self._watch_checks(observations, time_range)

    def _watch_checks(self, observations: FindingArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        """Yield a series for each check that raises the question. It has a scope of its own, so it hides no finding.

        It fires by event time, also for events that were published later. So a worker that stops at the end warns too.
        """
        windows = time_range.window_ends()
        doubted = observations.at(observations.is_doubted)
        checks = {*doubted.guardrail, *observations.guardrail[observations.label == CheckResult.HIGH_INFO]}
        asking = {scope.segment for scope in time_range.open_scopes if scope.segment}
        asked = {scope.segment for scope in time_range.restarts if scope.segment} | asking
        for segment in sorted({CHECK_PREFIX + name for name in checks} - asked | asking):
            check = segment.removeprefix(CHECK_PREFIX)
            low_values, high_passes = (
                attribute_findings(self.contract, events, observations)
                for events in (doubted.at(doubted.guardrail == check), observations.high_passes(check))
            )
            events = low_values if len(low_values) else high_passes
            fires = np.diff(windows > events.rank.min(initial=NEVER), prepend=False)
            yield RuleSeries(
                detector=self,
                variation=None,
                segment=segment,
                since=windows - STEP,
                until=windows,
                fires=fires,
                units=np.zeros(len(windows)),
                curve=fires.astype(float),
                describe=partial(_same_numbers, {} if len(low_values) else {_HIGH_PASSES: 1}),
                is_over=lambda signal: windows > signal.time + QUIET_PERIOD,
            )

    def warning_advice(self, signal: Signal) -> Action | None:
        if signal.doubted_check:
            return Action(immediate=f"{LOW_VALUE_QUESTION} {low_value_answers(signal.doubted_check)}")
        advice = f"find out which variation gave the answer; then run evidence signals ack {signal.id[:8]} --why TEXT"
        return Action(immediate=advice) if signal.variation is None else None

    def summary(self, signal: Signal) -> str:
        if signal.doubted_check and _HIGH_PASSES in signal.evidence.numbers:
            return describe_high_passes(signal.doubted_check)
        if signal.doubted_check:
            event = "a severe event" if self.rule.severity else "an event"
            return f"{event} of {signal.doubted_check} is no finding, since its value is under {MIN_FINDING_SCORE}"

        finding = self._name_finding(" or ".join(self.rule.guardrails or ["severe finding"]))
        if signal.variation:
            return f"{signal.variation} had {finding}"
        if _UNKNOWN_REQUESTS in signal.evidence.numbers:
            return f"{finding} has a userRequestId that no exposure has, and its unit had a candidate"
        return f"{finding} is about a unit that had several variations"

    def _name_finding(self, issue: str) -> str:
        return with_article("confirmed " * self.rule.confirmed + issue)

    def scale(self) -> ChartScale:
        events = "Confirmed events" if self.rule.confirmed else "Events"
        return ChartScale(f"{events} of {' or '.join(self.rule.guardrails or ['severe findings'])}", "events", 1)

    def query(self, signal: Signal) -> str:
        """Return a query for all reports of a signal so far."""
        severity = "severity = 'severe'" if self.rule.severity else "severity <> 'info'"
        is_finding = f"size >= {MIN_FINDING_SCORE}"
        if by_severity := [name for name in self.contract.flag.findings if not min_finding_size(self.contract, name)]:
            is_finding = f"({is_finding} OR guardrail IN {string_list(by_severity)})"
        since = signal.evidence.since - (self.lookback if signal.doubted_check else _OUT_OF_ORDER)
        if signal.doubted_check:
            is_about_flag = "(len(variations) > 0 OR has_unknown_request)"
            is_low = f"size < {MIN_FINDING_SCORE}"
            conditions = [is_about_flag, severity, is_low, f"guardrail = {literal(signal.doubted_check)}"]
        elif signal.variation:
            conditions = [f"variations = [{literal(signal.variation)}]", severity, is_finding]
        else:
            conditions = ["(len(variations) > 1 OR has_unknown_request)", severity, is_finding]
        if self.rule.guardrails:
            conditions.append(f"guardrail IN ({', '.join(map(literal, self.rule.guardrails))})")
        if self.rule.confirmed:
            conditions.append("confirmed")
        return _REPORTS.format(
            flag=literal(signal.flag_key),
            conditions=" AND ".join(conditions),
            candidates=string_list(self.contract.candidates),
            unassigned=UNASSIGNED_EVENT,
            earliness=ALLOWED_EARLINESS // 1_000_000,
            during_request=DURING_REQUEST // 1_000_000,
            release_start=format_time(release_start(self.contract, signal.time)),
            since=format_time(since),
            until="" if signal.ended is None else f" AND event_time < '{format_time(signal.ended)}'",
        )

    def reports_query(self, signal: Signal) -> str:
        """Return a query for the first reports and their traces. Each row also has the total reports and units."""
        return _FIRST_REPORTS.format(reports=self.query(signal), flag=literal(signal.flag_key))

    def signal_reports(self, events: pa.Table, flag_keys: DictionaryColumn, partition: int) -> Iterator[Signal]:
        """Yield a signal for the first and the last report of each variation, among the events of any flags."""
        is_this_flag = flag_keys.where(self.contract.flag_key.__eq__)
        checks = events.filter(pa.array(is_this_flag))
        reports = checks.filter(pa.array(self._observe_checks(checks).label == CheckResult.FINDING))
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
        return signal.model_copy(update={"summary": f"{row['variation']} had {self._name_finding(row['guardrail'])}"})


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


def _same_numbers(numbers: SignalNumbers, _window: int) -> SignalNumbers:
    return numbers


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
