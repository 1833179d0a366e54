"""Answers the question of the current state for one candidate: the next step, and its reasons."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final, NamedTuple, get_args

from msgspec import structs

from contracts.flag_files import State
from readout.assessment import Assessment
from readout.format import ahead, change, day, plain, shortlist, unit_name
from readout.halts import Halt, awaits_values, find_traffic_halt
from readout.observed import MANY
from readout.proofs.assignment import prove_assignment
from readout.proofs.control import prove_control
from readout.proofs.evidence import prove_evidence
from readout.proofs.execution import prove_execution
from readout.proofs.proof import Objection, Proof
from readout.result import GOOD, MetricRow, NextStep, Proposal, ReasonRow, Rule

QUESTIONS: Final[Mapping[State | None, str]] = {
    None: "Has the experiment begun?",
    "offline": "What is known so far?",
    "internal": "Does the route run, and does every metric receive values?",
    "canary": "Is the canary healthy, and how much harm could still be hiding?",
    "ab": "Does the candidate improve the primary metric?",
    "decision": "What is the result?",
    "cleanup": "Does anything still run a losing route?",
}

PROPOSALS: Final[Mapping[NextStep | None, Proposal]] = {
    "expand": "expand",
    "make_default": "expand",
    "continue": "continue",
    "exclude_segment": "pause",
    "pause": "pause",
    "roll_back": "roll_back",
}
"""What programs act on. The other steps have no proposal."""

_INTERNAL_UNITS: Final = 20
_CANARY_TIME: Final = timedelta(days=1)

_HARM_ANYWHERE: Final[Sequence[Rule]] = ("rollback_rule", "threshold")
"""What shows harm without a comparison."""

_HIDES_HARM: Final[Sequence[Rule]] = ("accounted", "refused", "balance")
"""With these broken, even a worse primary metric may be an artefact."""


class Advice(NamedTuple):
    """What to do with a candidate."""

    step: NextStep | None
    reasons: Sequence[ReasonRow]


def prove(assessment: Assessment) -> list[Proof]:
    """Return the four proofs. Employees are not a random sample, so their traffic breaks none by a comparison."""
    proofs = [each(assessment) for each in (prove_assignment, prove_execution, prove_evidence, prove_control)]
    if assessment.observed.phase != "internal":
        return proofs

    def soften(objection: Objection) -> Objection:
        return replace(objection, breaks=objection.breaks and objection.rule in _HARM_ANYWHERE)

    return [replace(proof, objections=[*map(soften, proof.objections)]) for proof in proofs]


def advise(assessment: Assessment, proofs: Sequence[Proof], state: State | None) -> Advice:
    """Return the next step. Harm comes first in every state, unless the candidate is already out of use for good."""
    case = _Case(assessment, proofs)
    harm = case.harm()
    if harm and (not assessment.is_decided or (assessment.trial.calls.is_running.candidate and case.is_current)):
        return harm

    if state == "cleanup" and case.is_current and case.is_cleaned_up(is_harmful=harm is not None):
        return case.after_cleanup()
    if harm:
        return Advice("keep_control", harm.reasons)
    if assessment.observed.phase == "ab":
        return case.after_test(state)
    return case.before_test(state)


def most_urgent(steps: Iterable[NextStep | None]) -> NextStep | None:
    """Return the step that a flag with several candidates shows first."""
    return max((step for step in steps if step), key=get_args(NextStep).index, default=None)


def _is_confined_to_segments(broken: Sequence[Objection], worse: Sequence[MetricRow]) -> bool:
    """Return whether segments are harmed, and explain every metric that is worse overall or in recent traffic."""
    explained = {metric for objection in broken if objection.rule == "segment" for metric in objection.metrics}
    harmed = {row.name for row in worse} | {metric for objection in broken for metric in objection.metrics}
    return bool(explained) and harmed == explained and all(each.rule in {"segment", "recent"} for each in broken)


@dataclass(frozen=True)
class _Case:
    """All that is known of a candidate."""

    assessment: Assessment
    proofs: Sequence[Proof]

    @property
    def is_current(self) -> bool:
        return not self.assessment.observed.is_superseded

    def harm(self) -> Advice | None:
        """Return how to stop the candidate, if a deciding metric is worse or a proof is broken."""
        broken = [objection for proof in self.proofs for objection in proof.objections if objection.breaks]
        worse = [row for row in self._deciding if row.verdict == "worse"]
        reasons = [*self._by_verdicts(worse), *self._by_objections(broken)]

        if reasons and not self.assessment.trial.calls.is_running.candidate:
            reasons.append(self.because("ended", "It gets no traffic any more."))

        is_sound = not any(objection.rule in _HIDES_HARM for objection in broken)
        if is_sound and any(row.role == "primary" for row in worse):
            return Advice("roll_back", reasons)
        if _is_confined_to_segments(broken, worse):
            return Advice("exclude_segment", reasons)
        return Advice("pause", reasons) if reasons else None

    def before_test(self, state: State | None) -> Advice:
        if state == "offline" and not self.assessment.is_decided:
            return Advice(None, [])
        if self.assessment.is_decided:
            return self._after_halt(Halt("The rollout ended before the test began."))

        halt = find_traffic_halt(self.assessment)
        if halt and not self.assessment.trial.calls.is_running.candidate:
            return self._after_halt(halt)
        return self.after_internal() if state == "internal" else self.after_canary()

    def after_internal(self) -> Advice:
        waits = [*self._unshown("execution", "evidence", "control"), *self._too_few(_INTERNAL_UNITS)]
        if waits:
            return Advice("continue", waits)
        return Advice("start_canary", [self.because("canary", "Its route runs, and every metric receives values.")])

    def after_canary(self) -> Advice:
        assessment = self.assessment
        waits = [*self._unshown("execution", "evidence", "control"), *self._too_few(MANY)]
        if not assessment.is_concurrent:
            waits += self._unshown("assignment")

        first, last = assessment.observed.first, assessment.observed.last
        if first and last and last - first < _CANARY_TIME * 0.9:
            waits.append(self.because("canary", "The canary has not seen a whole day of traffic yet."))
        if suspects := [assessment.rows[each.name] for each in assessment.deciding if assessment.is_suspect(each)]:
            names = shortlist([f"{plain(row.name)} ({change(row)})" for row in suspects])
            waits.append(self.because("canary", f"It looks worse on {names}, though that may still be chance."))

        if waits:
            return Advice("continue", waits)
        return Advice("start_test", [self.because("canary", "The canary shows no harm.")])

    def after_test(self, state: State | None) -> Advice:
        is_running = self.assessment.trial.calls.is_running
        waits = self._waits()
        reasons = waits or self._gains()
        if state == "cleanup" and self.is_current:
            loser = self.assessment.names.candidate if waits else self.assessment.names.control
            text = f"The route of {loser} has still run in the last day, if only as a fallback."
            reasons = [self.because("still_runs", text), *reasons]

        if state == "offline" and not self.assessment.is_decided:
            return Advice(None, reasons)
        if not waits:
            return Advice("make_default" if self.assessment.is_decided or not is_running.control else "expand", reasons)

        if self.assessment.has_final and not self._has_gain:
            return self._after_halt(Halt("The final analysis is done."), reasons)

        halt = Halt("The test has ended.") if self.assessment.is_decided else find_traffic_halt(self.assessment)
        if halt is None:
            return Advice("continue", reasons)
        if awaits_values(self.assessment):
            text = f"{halt.text} The values of the last units are still to come."
            return Advice("continue", [self.because("ended", text), *reasons])
        return self._after_halt(halt, reasons)

    def is_cleaned_up(self, *, is_harmful: bool) -> bool:
        """Return whether one of the two is out of use, and is not the winner."""
        quiet_days = self.assessment.trial.calls.quiet_days
        return bool(quiet_days.control or (quiet_days.candidate and (is_harmful or self._waits())))

    def after_cleanup(self) -> Advice:
        names, quiet_days = self.assessment.names, self.assessment.trial.calls.quiet_days
        unused = names.candidate if quiet_days.candidate > quiet_days.control else names.control
        text = f"Nothing has run {unused} for over a day, so its route can be removed."
        results = [row for row in self._deciding if row.verdict in {"better", "worse"}]
        return Advice("remove_route", [self.because("ended", text), *self._by_verdicts(results)])

    def because(self, rule: Rule, text: str) -> ReasonRow:
        return ReasonRow(self.assessment.names.candidate, rule, None, text)

    @property
    def _deciding(self) -> list[MetricRow]:
        return [row for row in self.assessment.rows.values() if row.role != "other"]

    @property
    def _has_gain(self) -> bool:
        """Whether the primary metric is better, or as good while another one is better."""
        primary = self.assessment.primary
        is_any_better = any(row.verdict == "better" for row in self.assessment.rows.values())
        return primary is not None and primary.verdict in GOOD and is_any_better

    def _waits(self) -> list[ReasonRow]:
        """Return what keeps the candidate from winning."""
        return [*self._unshown("assignment", "execution", "evidence", "control"), *self._metric_waits()]

    def _gains(self) -> list[ReasonRow]:
        rows = self.assessment.rows.values()
        as_good = [row for row in rows if row.role == "primary" and row.verdict == "as_good"]
        return self._by_verdicts([*as_good, *(row for row in rows if row.verdict == "better")])

    def _metric_waits(self) -> Iterator[ReasonRow]:
        """Yield what keeps the metrics from naming a winner."""
        assessment, primary = self.assessment, self.assessment.primary
        if primary is None:
            yield self.because("no_primary_metric", "The flag file has no primaryMetric, so nothing decides.")
            return

        if not self._has_gain:
            yield from self._by_verdicts([primary])
        yield from self._by_verdicts(row for row in self._deciding if row is not primary and row.verdict not in GOOD)

        if lack := assessment.needed:
            units = f"{lack.units:,} of the {lack.minimum:,} {unit_name(assessment.contract.assignment_unit)}"
            opening = "It is too early to tell: " if assessment.gains_units else ""
            text = f"{opening}{lack.variation} has {units} that the flag file asks for"
            if lack.ready_at:
                text += f", and will have them around {ahead(lack.ready_at, assessment.observed.as_of)}"
            yield self.because("minimum_units", f"{text}.")
        if assessment.runs_until:
            days = assessment.trial.metrics[primary.name].days
            text = f"The primary metric is known for {days:.1f} days of entry"
            if assessment.gains_units:
                yield self.because(
                    "minimum_days", f"{text}; minimumDays is reached around {day(assessment.runs_until)}."
                )
            else:
                yield self.because("minimum_days", f"{text}, fewer than minimumDays.")

    def _after_halt(self, halt: Halt, reasons: Sequence[ReasonRow] = ()) -> Advice:
        """Return what to do with a candidate that has neither won nor shown harm, and gains no units."""
        if not halt.may_resume:
            return Advice("keep_control", [self.because("ended", halt.text), *reasons])
        choice = "To resume, split the traffic again: the evidence is kept. To end, move to the state decision."
        return Advice("resume", [self.because("interrupted", f"{halt.text} {choice}"), *reasons])

    def _too_few(self, minimum: int) -> Iterator[ReasonRow]:
        assessment = self.assessment
        units = assessment.observed.units[assessment.names.candidate]
        if units < minimum:
            name = unit_name(assessment.contract.assignment_unit)
            yield self.because("canary", f"{assessment.names.candidate} has {units} of the {minimum} {name} it needs.")

    def _unshown(self, *names: str) -> list[ReasonRow]:
        return self._by_objections(each for proof in self.proofs if proof.name in names for each in proof.objections)

    def _by_objections(self, objections: Iterable[Objection]) -> list[ReasonRow]:
        reasons = []
        for objection in objections:
            reason = self.because(objection.rule, objection.text)
            reasons += [structs.replace(reason, metric=metric) for metric in objection.metrics] or [reason]
        return reasons

    def _by_verdicts(self, rows: Iterable[MetricRow]) -> list[ReasonRow]:
        return [ReasonRow(row.variation, row.verdict, row.name) for row in rows]
