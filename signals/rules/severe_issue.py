"""Detects severe issues, which guardrail events report: `{guardrails: [unsafe_answer], confirmed: true}`. Pure."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import MINUTE
from contracts.flag_files import GuardrailRule
from contracts.flags import Contract
from contracts.lookalikes import most_alike
from contracts.times import format_time
from signals.rules.detector import Detector, Scale, TimeRange, Watch, published_at
from signals.signal import OffsetRange, Signal
from signals.statistics.rollbacks import REACH, restarts
from signals.statistics.windows import STEP, counted
from signals.store import QUIET
from sinks.formats.arrays import Booleans, Coded, Integers, entries, times
from sinks.query.sql_text import literal
from sinks.unit_values.observations import Floats, Observations, together

_READ: Final = [
    *("flag_key", "event_time", "record_time", "variation", "topic", "offset"),
    *("guardrail", "severity", "confirmed", "values"),
]

_YES: Final = 0.5
"""The least score of a guardrail that reports an issue."""

_MILLISECOND: Final = 1_000
"""Signals are kept with milliseconds."""

_OUT_OF_ORDER: Final = 10 * MINUTE
"""By how much a report may be older than the one that raised its signal."""

_REPORTS: Final = """\
SELECT DISTINCT ON (event_time, unit_id, guardrail)
  event_time, variation, unit_id, guardrail, severity, values::VARCHAR AS report
FROM (FROM all_events UNION ALL BY NAME FROM unjoined)  -- also those after the metric window of their unit
WHERE flag_key = {flag} AND variation = {variation} AND guardrail IN ({guardrails}){confirmed}
  AND severity <> 'info' AND abs(map_values(values)[1]) >= 0.5  -- less than a half says no
  AND event_time >= '{since}'{until}
ORDER BY event_time"""

_INCIDENTS: Final = """\
WITH reports AS ({reports}), traces AS (
  SELECT unit_id, event_time, trace_id FROM all_events
  WHERE flag_key = {flag} AND trace_id IS NOT NULL AND unit_id IN (SELECT unit_id FROM reports)
)
SELECT count(*) OVER (), count(DISTINCT unit_id) OVER (), epoch_us(reports.event_time), unit_id, guardrail, trace_id
FROM reports ASOF LEFT JOIN traces USING (unit_id, event_time)  -- the last call before each report
ORDER BY reports.event_time, unit_id
LIMIT 100"""


class SevereIssue(Detector[GuardrailRule]):
    """Fires for each variation at the first report."""

    kind = "severe_issue"
    reach = QUIET + REACH

    def is_reported(self, events: pa.Table) -> Booleans:
        """Return which events report an issue of the rule: neither information, nor a value that stands for no.

        A value is a boolean, a count, or a score, of which less than a half says no.
        """
        found = Coded.of(events["guardrail"]).where(self.rule.guardrails.__contains__)
        found &= Coded.of(events["severity"]).where(lambda severity: severity != "info")
        if self.rule.confirmed:
            found &= events["confirmed"].fill_null(False).to_numpy()  # noqa: FBT003
        _, values, row = entries(events["values"])
        is_wrong = np.zeros(len(events), bool)
        is_wrong[row[np.abs(values.to_numpy()) >= _YES]] = True
        return found & is_wrong

    def observe(self, events: pa.Table) -> Observations:
        """Return the reports with the value 1, and the exposures, which show a restart, with the value 0."""
        reports = events.filter(pa.array(self.is_reported(events)))
        reported = self.as_observations(reports, time=published_at(reports))  # people may confirm an issue days later
        reported = replace(reported, unit=np.zeros_like(reported.unit))  # so that every sample of units has them
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        return together([reported, self.as_observations(exposures, np.zeros(len(exposures)))])

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        windows = stretch.ends()
        names = sorted(self.contract.variations)
        reported = seen.at(seen.value > 0)
        reports = counted(reported, reported.time + STEP, len(names), windows)
        lately = counted(reported, reported.time + QUIET, len(names), windows)
        for place, name in enumerate(names):
            is_over = partial(_is_over, seen, place, lately[place], windows)
            yield Watch(self, name, windows - STEP, windows, reports[place], {"events": reports[place]}, is_over)

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:  # noqa: ARG002
        """Yield the guardrails that no event has, if one has nearly the same name."""
        reported = Counter(events["guardrail"].drop_null().to_pylist())
        others = {name for rule in self.contract.rollback_rules.values() for name in getattr(rule, "guardrails", ())}
        for guardrail in self.rule.guardrails:
            if guardrail not in reported and (alike := most_alike(guardrail, reported.keys() - others)):
                yield f"{self.name}: none is named {guardrail}, but {reported[alike]:,} are named {alike}"

    def summary(self, signal: Signal) -> str:
        return self._said(signal.variation, " or ".join(self.rule.guardrails))

    def _said(self, variation: str | None, issue: str) -> str:
        return f"{variation} had a {'confirmed ' * self.rule.confirmed}{issue}"

    def scale(self) -> Scale:
        events = "Confirmed events" if self.rule.confirmed else "Events"
        return Scale(f"{events} of {' or '.join(self.rule.guardrails)}", "events", 1)

    def query(self, signal: Signal) -> str:
        """Return a query for all reports of a signal so far."""
        return _REPORTS.format(
            flag=literal(signal.flag_key),
            variation=literal(signal.variation or ""),
            guardrails=", ".join(map(literal, self.rule.guardrails)),
            confirmed=" AND confirmed" * self.rule.confirmed,
            since=format_time(signal.evidence.since - _OUT_OF_ORDER),
            until="" if signal.ended is None else f" AND event_time < '{format_time(signal.ended)}'",
        )

    def incidents_query(self, signal: Signal) -> str:
        """Return a query for the first reports with their traces, each with the number of all, and of their units."""
        return _INCIDENTS.format(reports=self.query(signal), flag=literal(signal.flag_key))

    def reported(self, report: pa.Table, partition: int) -> Signal:
        """Return the signal of a single report, the row of a table."""
        [row] = report.select(["variation", "guardrail", "topic", "offset"]).to_pylist()
        happened = int(times(report["event_time"])[0]) // _MILLISECOND * _MILLISECOND
        at = (int(published_at(report)[0]) // _MILLISECOND + 1) * _MILLISECOND
        signal = self.signal(row["variation"], happened, at, {"events": 1})
        place = OffsetRange(topic=row["topic"], partition=partition, first=row["offset"], last=row["offset"])
        evidence = signal.evidence.model_copy(update={"until": happened + _MILLISECOND, "offsets": (place,)})
        summary = self._said(row["variation"], row["guardrail"])
        return signal.model_copy(update={"summary": summary, "evidence": evidence})


def severe_issues(contracts: Iterable[Contract], events: Iterable[pa.RecordBatch], partition: int) -> Iterator[Signal]:
    """Yield a signal for the first and the last report that a rule is about, in each variation.

    Workers look for them in the events that they read, so that a signal comes within a second. Its time is when the
    issue was reported, as people may confirm it days later; its evidence is when that happened.
    """
    guardrails = [batch.select(_READ) for batch in events if batch["kind"][0].as_py() == "guardrail"]
    if not guardrails:
        return
    reports = pa.Table.from_batches(guardrails).unify_dictionaries()
    flag = Coded.of(reports["flag_key"])
    for contract in contracts:
        for name, rule in contract.rollback_rules.items():
            if isinstance(rule, GuardrailRule):
                detector = SevereIssue(contract, name, rule)
                found = reports.filter(pa.array(flag.where(contract.flag_key.__eq__) & detector.is_reported(reports)))
                at, variation = published_at(found), np.array(found["variation"].to_pylist(), object)
                for each in dict.fromkeys(variation.tolist()):
                    rows = np.flatnonzero(variation == each)
                    for row in dict.fromkeys([int(rows[at[rows].argmin()]), int(rows[at[rows].argmax()])]):
                        yield detector.reported(found.slice(row, 1), partition)


def _is_over(seen: Observations, variation: int, lately: Floats, windows: Integers, signal: Signal) -> Booleans:
    """Return in which windows the reports have been quiet for long enough, or the variation was restarted.

    A rollback alone does not end the signal, since reviewers keep confirming earlier answers.
    """
    is_quiet = (lately == 0) & (windows > signal.time + QUIET)
    since = max(signal.time, int(windows[0]) - QUIET)
    restarted = restarts(seen.at(seen.value == 0), variation, since, int(windows[-1]))
    return is_quiet | np.isin(windows, restarted)  # type: ignore[no-any-return]
