"""Evidence: each deciding metric's source covers the units compared, and no material share of records is missing."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta

from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.formatting import amount, share
from readout.decide.assessment import CandidateAssessment
from readout.decide.missing_data import MissingData
from readout.decide.objections import ReleaseObjection
from readout.decide.optional_values import is_optional, response_rates
from readout.decide.proofs.proof import Proof
from readout.decide.rows import effect_row
from readout.format import join_names, moment, plain, shortlist
from readout.observed import InfluentialUnit, metrics_by_role
from readout.thresholds import MAX_LOST_SHARE, MAX_SOURCE_DELAY, MAX_UNCOVERED_SHARE, MAX_UNRELAYED_SHARE
from signals.lost_values import WatchedField


def prove_evidence(assessment: CandidateAssessment) -> Proof:
    # Internal traffic shows whether every metric receives values.
    metrics = (
        metrics_by_role(assessment.contract) if assessment.observed.phase == "internal" else assessment.deciding_metrics
    )

    by_sentence: dict[str, ReleaseObjection] = {}  # metrics with the same fault share one objection
    for metric in metrics:
        fault = _verdict_objection(assessment, metric) or _coverage_objection(assessment, metric)
        if fault := _field_objection(assessment, metric, fault) or fault:
            shared = by_sentence.get(str(fault), fault)
            by_sentence[str(fault)] = replace(shared, metrics=[*shared.metrics, metric.name])

    objections = [*_unrelayed_records(assessment, metrics), *_missing_records(assessment), *by_sentence.values()]
    return Proof("evidence", _summarise(assessment, metrics), objections)


def describe_gaps(assessment: CandidateAssessment) -> Iterator[str]:
    """Say which metrics have had no event, and which units are left out because a source did not cover them."""
    silent = []
    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        reads_outcomes = isinstance(metric, Metric) and metric.reads == "outcome"
        has_only_defaults = all(sample.summary and not sample.units_with_rows for sample in stats.overall)
        if reads_outcomes and has_only_defaults and not stats.coverage.problem:
            silent.append(plain(metric.name))
    if silent:
        yield f"No event has come for {shortlist(silent)}, which counts as 0. If that is wrong, check the event name."

    by_gaps: dict[str, list[str]] = {}
    for name, stats in assessment.stats.metrics.items():
        if gaps := [f"{moment(since)} to {moment(until)}" for since, until in stats.coverage.gaps]:
            by_gaps.setdefault(shortlist(gaps), []).append(plain(name))
    for gaps_text, names in by_gaps.items():
        yield (
            f"Left out of {shortlist(names)} in all variations, because the source has no rows: "
            f"units that entered from {gaps_text} UTC."
        )


def describe_responses(assessment: CandidateAssessment) -> Iterator[str]:
    """Give both response rates of the deciding metrics whose values are optional."""
    names = assessment.names
    for metric in assessment.deciding_metrics:
        rates = response_rates(assessment.verdicts[metric.name].comparison.pair)
        if is_optional(metric, rates):
            control, candidate = (amount(rate, "proportion") for rate in rates)
            yield (
                f"The figures for {plain(metric.name)} cover only the units that have a value: {candidate} in "
                f"{names.candidate}, {control} in {names.control}."
            )


def describe_dominants(assessment: CandidateAssessment) -> Iterator[str]:
    """Name the units and customers that change a verdict, unless the metric already has an objection."""
    for metric in metrics_by_role(assessment.contract):
        dominant = assessment.verdicts[metric.name].dominant
        if dominant and not (metric in assessment.deciding_metrics and _verdict_objection(assessment, metric)):
            yield str(replace(_influence_objection(assessment, metric, dominant), metrics=[metric.name]))


def _summarise(assessment: CandidateAssessment, metrics: Sequence[Metric | RatioMetric]) -> str:
    covered = min((1 - _uncovered_share(assessment, metric) for metric in metrics), default=1)
    refused = sum(assessment.refused) + assessment.observed.losses.unassigned + assessment.observed.losses.unrelayed
    qualifier = "" if covered == 1 else "at least "
    records = {0: "no record is", 1: "1 record is"}.get(refused, f"{refused:,} records are") + " missing"
    if assessment.observed.losses.expired:
        records = "a gap has lost records" + f", and {refused:,} more are missing" * bool(refused)
    if assessment.observed.imported is not None:
        records = {0: "no row was", 1: "1 row was"}.get(refused, f"{refused:,} rows were") + " skipped"
    figure = f"Each metric's source covers {qualifier}{share(covered)} of the units; {records}."
    if unexposed := sum(assessment.unexposed):
        figure += f" Units with outcomes before any exposure: {unexposed:,}."
    return figure


def _unrelayed_records(
    assessment: CandidateAssessment, metrics: Sequence[Metric | RatioMetric]
) -> Iterator[ReleaseObjection]:
    losses = assessment.observed.losses
    counts = []
    if losses.unrelayed_exposures > MAX_UNRELAYED_SHARE * sum(assessment.observed.units.values()):
        counts.append(f"{losses.unrelayed_exposures:,} of the records for exposures")
    for metric in metrics:
        lost = assessment.count_relay_losses(metric)
        if lost:
            counts.append(f"{lost:,} of the records for {plain(metric.name)}")
    if counts:
        # Harm may be an artefact of the loss, so it pauses the candidate instead of rolling it back.
        looks_worse = any(
            assessment.verdict(metric) == "worse" for metric in metrics if assessment.count_relay_losses(metric)
        )
        yield assessment.objection("unrelayed", counts=join_names(counts), breaks=looks_worse)


def _missing_records(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    observed = assessment.observed
    losses = assessment.observed.losses
    if losses.unaccounted:
        yield assessment.objection("unaccounted", breaks=True)

    refused = [f"{count:,} of {name}" for name, count in zip(assessment.names, assessment.refused, strict=True)]
    counts = join_names([*refused, f"{losses.unassigned:,} without a variation"] if losses.unassigned else refused)
    units = sum(observed.units[name] for name in assessment.names)
    kind = "refusals" if observed.imported is None else "skips"
    if assessment.has_unequal_refusals:
        yield assessment.objection(f"unequal_{kind}", counts=counts, breaks=True)
    elif sum(assessment.refused) + losses.unassigned > MAX_LOST_SHARE * units:
        yield assessment.objection(f"many_{kind}", counts=counts)

    if losses.expired > MAX_LOST_SHARE:
        yield assessment.objection("gap", share=losses.expired)
    for text in observed.imported.unused_columns if observed.imported else ():
        yield assessment.objection("unused_column", text=text)


def _verdict_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection | None:  # noqa: PLR0911 - one per cause
    """Return an objection if a metric's verdict was caused by a problem with its data, such as missing values."""
    verdict = assessment.verdicts[metric.name]
    comparison = verdict.comparison
    coverage = assessment.stats.metrics[metric.name].coverage
    match verdict.cause:
        case "unusable_source":
            return assessment.objection("unusable_source", problem=coverage.problem)
        case "lost_field":
            return assessment.objection("lost_field", since=coverage.gaps[-1][0], breaks=True)
        case "no_values":
            return assessment.objection("no_values", breaks=True)
        case "unusable_margin":
            return assessment.objection("unusable_margin", value=margin_problem(metric), breaks=True)
        case "only_yes":
            known = min(sample.value_share for sample in comparison.pair if sample.summary)
            return assessment.objection("only_yes", share=1 - known, breaks=True)
        case "shortfall" if verdict.missing_data:
            return _missing_data_objection(assessment, metric, verdict.missing_data)
        case "stopped_source" if where := verdict.silence:
            place = f"in the {where}" if isinstance(where, str) else f"for {where.attribute} {where.value}"
            return assessment.objection("silent_part", place=place, breaks=True)
        case "stopped_source" if stop := coverage.stop:
            other, name = assessment.names if stop.is_of_candidate else assessment.names[::-1]
            return assessment.objection(
                "stopped_source", variation=name, other=other, since=stop.since, breaks=stop.is_of_candidate
            )
        case "dominant" if verdict.dominant and verdict.name == "open" and assessment.observed.phase == "ab":
            return _influence_objection(assessment, metric, verdict.dominant)
    return None


def _field_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, fault: ReleaseObjection | None
) -> ReleaseObjection | None:
    """Return what workers saw of a field that lost its values: while that lasts, and in place of a guessed cause."""
    rules = {
        WatchedField(assessment.contract.flag_key, part.event, part.field or "").scope.rule for part in metric.parts
    }
    is_guessed = fault is not None and fault.cause in {"lost_field", "no_values", "lacks_values"}
    for signal in assessment.observed.signals:
        if signal.rule in rules and (signal.holds or is_guessed):
            text = signal.summary[0].upper() + signal.summary[1:]
            return assessment.objection(
                "unreadable_field", text=text, breaks=signal.holds or bool(fault and fault.breaks)
            )
    return None


def _missing_data_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, missing: MissingData
) -> ReleaseObjection:
    """Return the objection to missing data. It names failures or refusals if they explain over half of the gap."""
    observed = assessment.observed
    other, name = assessment.names if missing.is_of_candidate else assessment.names[::-1]
    has, other_has = missing.shares
    units = max(observed.units[name], 1)
    failed = sum(observed.marks.get(mark, {}).get(name, 0) for mark in ("failed", "cancelled")) / units

    cause = f"lacks_{missing.kind}"
    if missing.kind == "values" and failed > (1 - has) / 2:
        cause = "lacks_answers"
    elif missing.kind == "values" and observed.losses.refused.get(name, 0) / units > (1 - has) / 2:
        cause = "lacks_records"
    return assessment.objection(
        cause,
        variation=name,
        other=other,
        has=has,
        other_has=other_has,
        lacks=1 - has,
        other_lacks=1 - other_has,
        failed=failed,
        unit=metric.unit,
        breaks=missing.pauses_release,
    )


def _influence_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, dominant: InfluentialUnit
) -> ReleaseObjection:
    without = assessment.judge_subgroup(metric, dominant.others, assessment.criteria(metric).level)
    row = effect_row(metric, assessment.names.candidate, without)
    whole = f"a variation's {dominant.whole}"
    return assessment.objection("dominant", dominant=dominant, share=dominant.share, whole=whole, row=row)


def _coverage_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection | None:
    """Return an objection if a metric's source has not delivered for too many units."""
    stats = assessment.stats.metrics[metric.name]
    if stats.overall.candidate.summary is None:
        return _no_counted_value(assessment, metric)
    if not stats.coverage.gaps:
        return None

    since, until = stats.coverage.gaps[-1]
    is_provisional = assessment.observed.phase != "ab"
    delay = MAX_SOURCE_DELAY + timedelta(microseconds=metric.window.minimum if is_provisional else 0)
    if stats.coverage.has_open_gap and until - since > delay:
        stray_id = stats.coverage.stray_id
        return assessment.objection("silent_source" if stray_id is None else "stray_rows", since=since, id=stray_id)

    uncovered = _uncovered_share(assessment, metric)
    if uncovered > MAX_UNCOVERED_SHARE and not is_provisional:
        return assessment.objection("uncovered", share=1 - uncovered)
    return None


def _no_counted_value(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection:
    """Return an objection that says whether a metric's values are still provisional, or have not arrived at all."""
    for provisional in assessment.observed.provisional:
        if provisional.name == metric.name and assessment.names.candidate in provisional.variations:
            if provisional.counts_from and provisional.counts_from > assessment.observed.as_of:
                return assessment.objection("values_pending", time=provisional.counts_from)
            return assessment.objection("values_uncounted")
    return assessment.objection("no_value_yet")


def _uncovered_share(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> float:
    uncovered = assessment.stats.metrics[metric.name].coverage.uncovered_units
    covered = sum(sample.units for sample in assessment.verdicts[metric.name].comparison.pair)
    return uncovered / max(uncovered + covered, 1)
