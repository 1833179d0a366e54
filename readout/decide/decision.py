"""Answers the question of the current state for one candidate: the next step, and its reasons."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, get_args

import msgspec

from contracts.flags import Metric, RatioMetric
from contracts.releases.commands import command
from readout.decide.assessment import CandidateAssessment
from readout.decide.canary import CanarySize
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.decide.deadline import are_estimates_within_margins, time_of_test
from readout.decide.halts import EnrolmentHalt, awaits_values, find_halt
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.data_quality import prove_data_quality
from readout.decide.proofs.model_calls import prove_model_calls, with_one_failure_rate
from readout.decide.proofs.proof import Proof
from readout.decide.proofs.safety import prove_safety
from readout.decide.proofs.traffic_split import prove_traffic_split
from readout.decide.questions import questions_beside
from readout.format import change, future_day, join_names, plain, shortlist, unit_name
from readout.observed import metrics_by_role
from readout.result import (
    GOOD_VERDICTS,
    BaseReadout,
    NextStep,
    ProofName,
    Proposal,
    ReasonCode,
    ReasonRow,
    shown_difference,
)
from readout.states import STATE_POLICIES, StatePolicy
from readout.statistics import CANARY_HARM_LEVEL
from readout.thresholds import MIN_UNITS_FOR_ROUTE

PROPOSALS: Final[Mapping[NextStep | None, Proposal]] = {
    "expand": "expand",
    "make_default": "expand",
    "continue": "continue",
    "exclude_segment": "pause",
    "pause": "pause",
    "roll_back": "roll_back",
}
"""The proposal that programs act on, for each step. The other steps have no proposal."""

_NO_METRIC: Final[Sequence[str | None]] = [None]

_ABSOLUTE_HARM_RULES: Final[Sequence[ReasonCode]] = ("rollback_rule", "threshold")
"""The rules that show harm without a comparison with control."""

_DATA_INTEGRITY_RULES: Final[Sequence[ReasonCode]] = ("accounted", "refused", "balance")
"""The reason codes for faulty data. With such a fault, even a worse primary metric may be an artefact."""


class CandidateAdvice(NamedTuple):
    """What to do with a candidate."""

    step: NextStep | None
    reasons: Sequence[ReasonRow]


def prove(assessment: CandidateAssessment) -> list[Proof]:
    """Check the traffic split, the model calls, the data quality and the safety, and return these four proofs.

    In the state `internal`, comparisons break no proof, because employees are not a random sample.
    """
    checks = (prove_traffic_split, prove_model_calls, prove_data_quality, prove_safety)
    proofs = with_one_failure_rate([check(assessment) for check in checks])
    if _has_no_test(assessment):
        proofs = _without_unreported_metrics(assessment, proofs)
    if assessment.observed.phase != "internal":
        return proofs

    def soften(objection: ReleaseObjection) -> ReleaseObjection:
        return replace(objection, stops_rollout=objection.stops_rollout and objection.rule in _ABSOLUTE_HARM_RULES)

    return [replace(proof, objections=[*map(soften, proof.objections)]) for proof in proofs]


def advise(assessment: CandidateAssessment, proofs: Sequence[Proof]) -> CandidateAdvice:
    """Return the next step for a candidate.

    In every state, stopping harm takes priority, unless the test is over and the candidate is no longer in use.
    """
    if assessment.subgroup_context.is_guessed:  # an import has guessed control, or what a metric means
        return CandidateAdvice(None, [])

    adviser = _Adviser(assessment, proofs, STATE_POLICIES[assessment.state])
    harm = adviser.stop_harm()
    is_in_use = assessment.stats.calls.is_running.candidate and not assessment.observed.is_superseded
    if harm and (is_in_use or not assessment.is_decided):
        return harm

    if assessment.state == "cleanup" and adviser.is_cleaned_up(is_harmful=harm is not None):
        return adviser.after_cleanup()
    if harm:
        return CandidateAdvice("keep_control", harm.reasons)
    return adviser.during_or_after_test() if assessment.observed.phase == "ab" else adviser.before_test()


def reasons_of(assessment: CandidateAssessment, objections: Iterable[ReleaseObjection]) -> list[ReasonRow]:
    """Return a row for each objection, and for each metric that it is about."""
    name = assessment.names.candidate
    reasons = []
    for objection in objections:
        question_id = objection.question.id if objection.question else None
        for metric in objection.metrics or _NO_METRIC:
            reasons.append(ReasonRow(name, objection.rule, metric, str(objection), question_id))  # noqa: PERF401
    return reasons


def most_urgent(steps: Iterable[NextStep | None]) -> NextStep | None:
    """Return the step that a flag with several candidates shows first."""
    return max((step for step in steps if step), key=get_args(NextStep).index, default=None)


def with_steps(
    outline: BaseReadout, next_step: NextStep | None, by_candidate: Mapping[str, NextStep | None]
) -> BaseReadout:
    """Set the next step of the flag and of each candidate, with the coarser `proposal` for scripts."""
    return msgspec.structs.replace(
        outline,
        next_step=next_step,
        next_steps=by_candidate,
        proposal=PROPOSALS.get(next_step),
        proposals={name: PROPOSALS.get(step) for name, step in by_candidate.items()},
    )


def _has_no_test(assessment: CandidateAssessment) -> bool:
    observed = assessment.observed
    return observed.plan is not None and not observed.plan.has_test and observed.phase != "ab"


def _without_unreported_metrics(assessment: CandidateAssessment, proofs: Sequence[Proof]) -> list[Proof]:
    """Drop the objections about metrics that no variation reports. A plan without a test needs no outcomes."""
    unreported = {
        name
        for name, stats in assessment.stats.metrics.items()
        if not any(sample.summary for sample in (*stats.overall, *(stats.provisional or ())))
    }

    def matters(objection: ReleaseObjection) -> bool:
        return not objection.metrics or not unreported.issuperset(objection.metrics)

    return [replace(proof, objections=[*filter(matters, proof.objections)]) for proof in proofs]


def _is_confined_to_segments(broken: Sequence[ReleaseObjection], worse: Sequence[Metric | RatioMetric]) -> bool:
    """Return whether all harm can be attributed to segments.

    That requires a harmed segment for every metric that is worse overall or at some times, and no other fault.
    """
    if any(objection.rule not in {"segment", "recent", "later_visits"} for objection in broken):
        return False

    harmed_in_segment = {name for objection in broken if objection.rule == "segment" for name in objection.metrics}
    harmed_at_times = {name for objection in broken if objection.rule != "segment" for name in objection.metrics}
    harmed_overall = {metric.name for metric in worse}
    return bool(harmed_in_segment) and harmed_in_segment >= harmed_at_times | harmed_overall


@dataclass(frozen=True)
class _Adviser:
    """Chooses the next step for one candidate, from its assessment, its proofs and the current state."""

    assessment: CandidateAssessment
    proofs: Sequence[Proof]
    policy: StatePolicy

    def stop_harm(self) -> CandidateAdvice | None:
        """Return how to stop the candidate; None unless a deciding metric is worse or a proof is broken.

        A worse primary metric gives `roll_back`, unless the data is faulty. Harm that is confined to segments gives
        `exclude_segment`. All other harm gives `pause`.
        """
        assessment = self.assessment
        broken = [objection for proof in self.proofs for objection in proof.objections if objection.stops_rollout]
        worse = [metric for metric in assessment.deciding_metrics if assessment.verdict(metric) == "worse"]
        contradicted = {name for objection in broken if objection.rule == "ids" for name in objection.metrics}
        questions = questions_beside(assessment, (metric for metric in worse if metric.name not in contradicted))
        reasons = [*self._verdict_reasons(worse), *reasons_of(assessment, [*questions, *broken])]
        if not reasons:
            return None
        if not assessment.stats.calls.is_running.candidate:
            reasons += self._explain(Cause.STOPPED)

        has_sound_data = not any(objection.rule in _DATA_INTEGRITY_RULES for objection in broken)
        if has_sound_data and any(metric.role == "primary" and metric.name not in contradicted for metric in worse):
            return CandidateAdvice("roll_back", reasons)
        return CandidateAdvice("exclude_segment" if _is_confined_to_segments(broken, worse) else "pause", reasons)

    def before_test(self) -> CandidateAdvice:
        """Return the next step in the states `internal` and `canary`, in which control need not get traffic."""
        assessment = self.assessment
        if self.policy.good is None:  # this state has no step to advance to
            return CandidateAdvice(None, [])
        if _has_no_test(assessment) and assessment.is_decided:
            return CandidateAdvice("make_default", self._explain_missing_test())
        halt = find_halt(assessment)
        if halt and (assessment.is_decided or not assessment.stats.calls.is_running.candidate):
            return self._after_halt(halt)

        is_internal = assessment.state == "internal"
        blockers = self._objections_to(self.policy.proofs)
        blockers += self._too_few_units() if is_internal else self._canary_blockers()
        if blockers:
            return CandidateAdvice(self.policy.waiting, blockers)
        return (
            CandidateAdvice(self.policy.good, self._explain(Cause.ROUTE_RUNS)) if is_internal else self._after_canary()
        )

    def _after_canary(self) -> CandidateAdvice:
        """Return the step after a canary that has passed: the A/B test, or all users if the plan has no test."""
        assessment = self.assessment
        rows = map(assessment.row, assessment.deciding_metrics)
        losses = [f"{plain(row.name)} ({change(row)})" for row in rows if shown_difference(row) == "worse"]
        reasons = (
            self._explain(Cause.TOLERABLE_CANARY, changes=shortlist(losses))
            if losses
            else self._explain(Cause.HARMLESS_CANARY)
        )
        if _has_no_test(assessment):
            return CandidateAdvice("expand", [*self._explain_missing_test(), *reasons])
        return CandidateAdvice(self.policy.good, reasons)

    def _explain_missing_test(self) -> list[ReasonRow]:
        plan = self.assessment.observed.plan
        if plan and plan.is_return:
            return self._explain(Cause.WAY_BACK)
        names = [plain(metric.name) for metric in self.assessment.deciding_metrics]
        return self._explain(Cause.NO_TEST, subjects=join_names(names or ["any metric"]))

    def during_or_after_test(self) -> CandidateAdvice:
        """Return the next step from the A/B test onwards, for a candidate that shows no harm.

        The candidate wins if nothing blocks it. Otherwise the test waits for more data, or ends without a winner.
        """
        assessment = self.assessment
        blockers = self._blockers()
        reasons = blockers or self._gain_reasons()
        if assessment.state == "cleanup":
            loser = assessment.names.candidate if blockers else assessment.names.control
            reasons = [*self._explain(Cause.STILL_RUNS, variation=loser), *reasons]

        is_import_incomplete = any(blocker.rule == "import" for blocker in blockers)
        if self.policy.good is None or is_import_incomplete:
            return CandidateAdvice(None, reasons)
        if blockers and not self._may_expand_unproven(blockers):
            return self._at_deadline(reasons) or self._without_win(reasons)
        if blockers:
            reasons = [*self._explain(Cause.UNPROVEN), *reasons]
        if assessment.names.candidate in assessment.observed.untested:
            return CandidateAdvice("pause", self._explain(Cause.UNTESTED_ROUTE))

        is_rolled_out = not assessment.stats.calls.is_running.control
        return CandidateAdvice("make_default" if is_rolled_out else self.policy.good, reasons)

    def _may_expand_unproven(self, blockers: Sequence[ReasonRow]) -> bool:
        """Return whether the plan lets a candidate pass at the deadline that lacks only statistical power."""
        plan = self.assessment.observed.plan
        if plan is None or not plan.expands_unproven or time_of_test(self.assessment) != "over":
            return False
        lacks_only_power = all(blocker.rule in {"open", "as_good"} for blocker in blockers)
        return lacks_only_power and are_estimates_within_margins(self.assessment)

    def _at_deadline(self, blockers: Sequence[ReasonRow]) -> CandidateAdvice | None:
        """Return how the test of a release plan ends without a win; None while it has time.

        It has lost only if sound data shows no gain. Otherwise the owner decides.
        """
        time = time_of_test(self.assessment)
        deadline = EnrolmentHalt(self.assessment.objection(Cause.DEADLINE))
        if time == "running" or self.assessment.is_decided:
            return None
        if time == "last_values":
            return CandidateAdvice("continue", [*self._explain(Cause.LAST_VALUES, halt=deadline.reason), *blockers])
        if self.assessment.has_final_analysis and not self._has_gain:
            return None
        expand = command("advance --to expand --why REASON", self.assessment.contract.flag_key)
        return self._after_halt(
            deadline, [*blockers, *(self._offer_choice(blockers) or self._explain(Cause.UNDECIDED, expand=expand))]
        )

    def _without_win(self, reasons: Sequence[ReasonRow]) -> CandidateAdvice:
        """Return the step of a candidate that has not won: wait while data can come, or else end or resume the test."""
        assessment = self.assessment
        if assessment.has_final_analysis and not self._has_gain:
            return self._after_halt(EnrolmentHalt(assessment.objection(Cause.FINAL_ANALYSIS)), reasons)

        halt = find_halt(assessment)
        if halt is None:
            return CandidateAdvice(self.policy.waiting, reasons)
        if awaits_values(assessment):
            return CandidateAdvice(self.policy.waiting, [*self._explain(Cause.LAST_VALUES, halt=halt.reason), *reasons])
        if halt.may_resume:
            return self._after_halt(halt, reasons)
        return self._after_halt(halt, [*reasons, *self._offer_choice(reasons)])

    def _offer_choice(self, blockers: Sequence[ReasonRow]) -> list[ReasonRow]:
        """Return reasons that leave the choice to the owner, if only inconclusive guardrails prevent a win."""
        has_other_blocker = any(blocker.rule not in {"open", "dominant"} for blocker in blockers)
        if not self._has_gain or has_other_blocker:
            return []

        open_metrics = [
            blocker.metric for blocker in blockers if blocker.rule == "open" and blocker.metric and not blocker.text
        ]
        if not all(self.assessment.verdicts[name].is_inconclusive for name in open_metrics):
            return []
        choice = self.assessment.objection(Cause.OPEN_GUARDRAIL, open_metrics)
        return [*self._gain_reasons(), *reasons_of(self.assessment, [choice])]

    def is_cleaned_up(self, *, is_harmful: bool) -> bool:
        """Return whether the losing variation has had no calls for a day. An unused control always counts as loser."""
        quiet_days = self.assessment.stats.calls.quiet_days
        if quiet_days.control:
            return True
        if not quiet_days.candidate:
            return False
        return is_harmful or bool(self._blockers())  # the unused candidate must also have lost

    def after_cleanup(self) -> CandidateAdvice:
        """Return the step `remove_route`, for the variation that has been unused for longer."""
        assessment = self.assessment
        quiet_days = assessment.stats.calls.quiet_days
        unused = assessment.names.candidate if quiet_days.candidate > quiet_days.control else assessment.names.control
        decided_metrics = [
            metric for metric in assessment.deciding_metrics if assessment.verdict(metric) in {"better", "worse"}
        ]
        return CandidateAdvice(
            "remove_route",
            [*self._explain(Cause.UNUSED_ROUTE, variation=unused), *self._verdict_reasons(decided_metrics)],
        )

    @property
    def _better_metrics(self) -> list[Metric | RatioMetric]:
        """The metrics that are better. After the primary metric's gain has faded, only those with a check for that."""
        assessment = self.assessment
        has_faded = assessment.primary is not None and assessment.verdicts[assessment.primary.name].cause == "faded"
        metrics = assessment.deciding_metrics if has_faded else metrics_by_role(assessment.contract)
        return [metric for metric in metrics if assessment.verdict(metric) == "better"]

    @property
    def _withheld_gains(self) -> list[Metric | RatioMetric]:
        """The metrics that would be better, if not for a second reading."""
        verdicts = self.assessment.verdicts
        withheld = (metric for metric in metrics_by_role(self.assessment.contract) if verdicts[metric.name].withheld_by)
        return [metric for metric in withheld if verdicts[metric.name].comparison.finding == "better"]

    @property
    def _has_gain(self) -> bool:
        """Whether the primary metric is better, or is as good while another metric is better or that is the goal."""
        primary = self.assessment.primary
        experiment = self.assessment.contract.experiment
        is_enough = bool(self._better_metrics) or (experiment is not None and experiment.goal == "as_good")
        return primary is not None and self.assessment.verdict(primary) in GOOD_VERDICTS and is_enough

    def _gain_reasons(self) -> list[ReasonRow]:
        """Return the reasons for a win: the verdict of the primary metric, and of all other metrics that are better."""
        primary = self.assessment.primary
        others = [metric for metric in self._better_metrics if metric != primary]
        return self._verdict_reasons([primary, *others] if primary else others)

    def _blockers(self) -> list[ReasonRow]:
        """Return the reasons why the candidate has not won yet."""
        assessment = self.assessment
        primary = self.assessment.primary
        blockers = self._objections_to(self.policy.proofs)
        if primary is None:
            return [*blockers, *self._explain(Cause.NO_PRIMARY_METRIC)]

        undecided = [
            metric
            for metric in assessment.deciding_metrics
            if metric is not primary and assessment.verdict(metric) not in GOOD_VERDICTS
        ]
        lost_gains = []
        if not self._has_gain:
            undecided.insert(0, primary)
            lost_gains = [metric for metric in self._withheld_gains if metric not in undecided]
            blockers += self._explain_faded_gains(primary)
        blockers += self._verdict_reasons(undecided)
        blockers += reasons_of(assessment, questions_beside(assessment, [*undecided, *lost_gains]))
        return [*blockers, *self._unmet_minimums(primary)]

    def _explain_faded_gains(self, primary: Metric | RatioMetric) -> list[ReasonRow]:
        """Return a reason if the candidate would have had a gain, with the edit that accepts it without one."""
        assessment = self.assessment
        faded = [
            metric.name for metric in assessment.deciding_metrics if assessment.verdicts[metric.name].cause == "faded"
        ]
        is_as_good = assessment.verdict(primary) == "as_good"
        if not faded or not (is_as_good or primary.name in faded):
            return []
        margin = "" if is_as_good else f"give {primary.name} a margin that covers its latest figure, and "
        return reasons_of(assessment, [assessment.objection(Cause.FADED, faded, margin=margin)])

    def _unmet_minimums(self, primary: Metric | RatioMetric) -> Iterator[ReasonRow]:
        """Yield a reason if the test has not reached `minimumUnits`, and another for `minimumDays`."""
        assessment = self.assessment
        if deficit := assessment.unit_deficit:
            unit = unit_name(assessment.contract.assignment_unit)
            figures = {"variation": deficit.variation, "units": deficit.units, "minimum": deficit.minimum, "unit": unit}
            date = deficit.ready_at and future_day(deficit.ready_at, assessment.observed.as_of)
            until = f", and will have them around {date}" if date else ""
            yield from self._explain(
                Cause.TOO_EARLY if date or assessment.gains_units else Cause.TOO_SMALL, until=until, **figures
            )

        if assessment.runs_until:
            cause = Cause.TOO_YOUNG if assessment.gains_units else Cause.TOO_SHORT
            yield from self._explain(
                cause, days=assessment.stats.metrics[primary.name].days, date=assessment.runs_until
            )

    def _canary_blockers(self) -> Iterator[ReasonRow]:
        """Yield why a canary must go on: it is too small or too short, lacks control, or a metric looks worse."""
        assessment = self.assessment
        observed = assessment.observed
        yield from reasons_of(
            assessment, CanarySize.of(observed, assessment.contract, assessment.names.candidate).shortfalls()
        )
        if not assessment.is_concurrent:
            yield from self._objections_to(["assignment"])

        changes = []
        for metric in assessment.deciding_metrics:
            pair = assessment.stats.metrics[metric.name].overall
            if looks_worse(compare(pair, metric, ComparisonCriteria(CANARY_HARM_LEVEL)), metric):
                changes.append(f"{plain(metric.name)} ({change(assessment.row(metric))})")
        if changes:
            yield from self._explain(Cause.SUSPECT, changes=shortlist(changes))

    def _after_halt(self, halt: EnrolmentHalt, reasons: Sequence[ReasonRow] = ()) -> CandidateAdvice:
        """Return what to do with a candidate that has neither won nor shown harm, and gets no new units."""
        if halt.may_resume:
            return CandidateAdvice(self.policy.halted, [*self._explain(Cause.INTERRUPTED, halt=halt.reason), *reasons])
        return CandidateAdvice("keep_control", [*reasons_of(self.assessment, [halt.reason]), *reasons])

    def _too_few_units(self) -> Iterator[ReasonRow]:
        """Yield a reason to wait if the candidate has too few units to show that its route runs."""
        units = self.assessment.observed.units[self.assessment.names.candidate]
        if units < MIN_UNITS_FOR_ROUTE:
            unit = unit_name(self.assessment.contract.assignment_unit)
            yield from self._explain(Cause.FEW_UNITS, units=units, minimum=MIN_UNITS_FOR_ROUTE, unit=unit)

    def _objections_to(self, names: Sequence[ProofName]) -> list[ReasonRow]:
        """Return the objections of these proofs. Values that are far worse come first."""
        proofs = (proof for proof in self.proofs if proof.name in names)
        objections = (objection for proof in proofs for objection in proof.objections)
        return reasons_of(self.assessment, sorted(objections, key=lambda objection: objection.rule != "provisional"))

    def _explain(self, cause: Cause, **figures: object) -> list[ReasonRow]:
        """Return the reason for a cause, with `figures` filled into its sentence."""
        return reasons_of(self.assessment, [ReleaseObjection(cause, self.assessment.names._asdict() | figures)])

    def _verdict_reasons(self, metrics: Iterable[Metric | RatioMetric]) -> list[ReasonRow]:
        """Return a reason for each metric that names only its verdict, such as `worse`."""
        name = self.assessment.names.candidate
        return [ReasonRow(name, self.assessment.verdict(metric), metric.name) for metric in metrics]
