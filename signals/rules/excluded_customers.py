"""Warns of an outage among the users whom a flag file excludes from its test. Pure.

An exclusion takes users out of the comparison, but most of them are customers who stay on an older route. So each rule
on failures also tests each exclusion on its own. Its signal only warns, because a rollback does not move these users.

Excluded users of a candidate are testers, and raise no signal. Once the release is finished, they are customers too.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE, Instant
from contracts.flag_files.exclusions import AttributeValue, Exclusion
from contracts.flag_files.fields import FailureRule, GrossHarmRule
from contracts.flags import Contract
from signals.rules.detector import Detector
from signals.rules.requests import FailureRateDetector
from signals.signal import Action, Signal, SignalScope
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.eligibility import is_excluded, is_excluded_sql

_GROSS_FAILURES: Final = FailureRule.model_construct(failed=True, cancelled=True, above=0.15, window=15 * MINUTE)
"""The limit for a flag that has only a rule for gross harm. Excluded users have no control and no stored past."""

_ADVICE: Final = Action(
    immediate="a rollback would not move these users, because they are outside the release",
    scoped="check the provider of the route that these users get, or give them another route",
)


@dataclass(frozen=True)
class ExcludedCustomersDetector(FailureRateDetector):
    """Compares the failure rate of one excluded segment with a rule's threshold."""

    exclusion: Exclusion | None = field(kw_only=True)
    """None stands for the users who are in segments, but not in the flag's `eligibleSegment`."""

    target = None
    reads_unit_events = False

    @property
    def segment(self) -> str:
        """The segment as signals name it, such as `plan=enterprise` or `staff`."""
        match self.exclusion:
            case AttributeValue(attribute, value):
                return f"no {attribute}" if value is None else f"{attribute}={value}"
            case str(name):
                return name
            case None:
                return f"outside {self.contract.eligible_segment}"

    @property
    def key(self) -> str:
        return f"{self.name} ({self.segment})"

    @property
    def outcomes_key(self) -> object:
        return self

    def scope(self, variation: str | None, segment: str | None = None) -> SignalScope:  # noqa: ARG002
        return super().scope(variation, self.segment)

    def observe(self, events: pa.Table) -> CallEvents:
        """Return the exposures of the segment's customers. Outcomes do not say who is excluded, and are not needed."""
        testers = _tested_variations(self.contract)
        is_tester = DictionaryColumn.encode(events["variation"]).where(testers.__contains__)
        is_tester &= to_microseconds(events["event_time"]) < _finished_at(self.contract)

        is_watched = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__) & ~is_tester
        is_watched &= is_excluded(self._with_only_this_exclusion, events)
        calls = CallEvents.of(self.contract, events.take(np.flatnonzero(is_watched)))
        return calls.at(calls.is_needed)

    def warning_advice(self, signal: Signal) -> Action:  # noqa: ARG002
        return _ADVICE

    def summary(self, signal: Signal) -> str:
        return f"in the excluded segment {self.segment}, {self.finding(signal)}"

    def describe_control(self, signal: Signal) -> str:  # noqa: ARG002
        return ""

    def units_sql(self, signal: Signal, value: str, rest: str = "", only: str = "") -> str:
        of_all_users = FailureRateDetector(self._without_exclusions, self.name, self.rule)
        in_segment = is_excluded_sql(self._with_only_this_exclusion)
        return of_all_users.units_sql(signal, value, rest, f"{only} AND kind = 'exposure' AND {in_segment}")

    @property
    def _without_exclusions(self) -> Contract:
        return replace(self.contract, exclusions=(), excluded_units=frozenset(), eligible_segment=None)

    @property
    def _with_only_this_exclusion(self) -> Contract:
        if self.exclusion is None:
            return replace(self._without_exclusions, eligible_segment=self.contract.eligible_segment)
        return replace(self._without_exclusions, exclusions=(self.exclusion,))


def watchers_of_exclusions(detector: Detector[Any]) -> list[ExcludedCustomersDetector]:
    """Return a detector for each exclusion that a rule watches; none for most kinds of rules."""
    contract = detector.contract
    has_failure_rule = any(isinstance(rule, FailureRule) for rule in contract.rollback_rules.values())
    if type(detector) is FailureRateDetector:
        # `minimumUnits` is chosen for a whole variation. A segment may be a few large customers.
        rule = detector.rule.model_copy(update={"minimum_units": 1})
    elif isinstance(detector.rule, GrossHarmRule) and not has_failure_rule:
        rule = _GROSS_FAILURES
    else:
        return []

    exclusions = [*contract.exclusions, None] if contract.eligible_segment else contract.exclusions
    return [ExcludedCustomersDetector(contract, detector.name, rule, exclusion=exclusion) for exclusion in exclusions]


def _finished_at(contract: Contract) -> Instant:
    return next((since for state, since in contract.states[-1:] if state == "cleanup"), NEVER)


def _tested_variations(contract: Contract) -> set[str]:
    """Return the candidates of this release. A variation that `allocation` leaves out is an older route."""
    allocated = (contract.experiment.allocation if contract.experiment else None) or {}
    return {*contract.candidates}.intersection(allocated) or {*contract.candidates}
