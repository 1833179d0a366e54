"""Evidence: each deciding metric's source covers the units compared, and no material share of records is missing."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta

from contracts.figures import amount, share
from contracts.flags import Metric, Ratio
from readout.assessment import Assessment
from readout.format import listed, moment, plain, shortlist
from readout.objections import Objection
from readout.observed import Dominant, ordered
from readout.proofs.proof import Proof
from readout.responses import is_chosen, response_rates
from readout.rows import effect_row
from readout.shortfalls import Shortfall
from readout.thresholds import LOST_SHARE, SOURCE_DELAY, UNCOVERED_SHARE, UNRELAYED_SHARE


def prove_evidence(assessment: Assessment) -> Proof:
    # Internal traffic shows whether every metric receives values.
    metrics = ordered(assessment.contract) if assessment.observed.phase == "internal" else assessment.deciding

    by_sentence: dict[str, Objection] = {}  # metrics with the same fault share one objection
    for metric in metrics:
        if fault := _verdict_objection(assessment, metric) or _coverage_objection(assessment, metric):
            shared = by_sentence.get(str(fault), fault)
            by_sentence[str(fault)] = replace(shared, metrics=[*shared.metrics, metric.name])

    objections = [*_unrelayed_records(assessment, metrics), *_missing_records(assessment), *by_sentence.values()]
    return Proof("evidence", _summarise(assessment, metrics), objections)


def describe_gaps(assessment: Assessment) -> Iterator[str]:
    """Say which metrics have had no event, and which units are left out because a source did not cover them."""
    silent = []
    for metric in assessment.deciding:
        stats = assessment.trial.metrics[metric.name]
        reads_outcomes = isinstance(metric, Metric) and metric.reads == "outcome"
        has_only_defaults = all(sample.arm and not sample.read for sample in stats.overall)
        if reads_outcomes and has_only_defaults and not stats.coverage.problem:
            silent.append(plain(metric.name))
    if silent:
        yield f"No event has come for {shortlist(silent)}, which counts as 0. If some were due, check the event's name."

    by_gaps: dict[str, list[str]] = {}
    for name, stats in assessment.trial.metrics.items():
        if gaps := [f"{moment(since)} to {moment(until)}" for since, until in stats.coverage.gaps]:
            by_gaps.setdefault(shortlist(gaps), []).append(plain(name))
    for gaps_text, names in by_gaps.items():
        yield f"Unknown for lack of rows, in all variations: {shortlist(names)} of units from {gaps_text} UTC."


def describe_responses(assessment: Assessment) -> Iterator[str]:
    """Give both response rates of the deciding metrics whose values are optional."""
    names = assessment.names
    for metric in assessment.deciding:
        rates = response_rates(assessment.judgements[metric.name].comparison.pair)
        if is_chosen(metric, rates):
            control, candidate = (amount(rate, "proportion") for rate in rates)
            yield (
                f"The figures for {plain(metric.name)} are of the units that have a value: {candidate} in "
                f"{names.candidate}, {control} in {names.control}."
            )


def describe_dominants(assessment: Assessment) -> Iterator[str]:
    """Name the units and customers that change a verdict, unless the metric already has an objection."""
    for metric in ordered(assessment.contract):
        dominant = assessment.judgements[metric.name].ruling.dominant
        if dominant and not (metric in assessment.deciding and _verdict_objection(assessment, metric)):
            yield str(replace(_influence_objection(assessment, metric, dominant), metrics=[metric.name]))


def _summarise(assessment: Assessment, metrics: Sequence[Metric | Ratio]) -> str:
    covered = min((1 - _uncovered_share(assessment, metric) for metric in metrics), default=1)
    refused = sum(assessment.refused) + assessment.observed.losses.unassigned + assessment.observed.losses.unrelayed
    qualifier = "" if covered == 1 else "at least "
    records = {0: "no record is", 1: "1 record is"}.get(refused, f"{refused:,} records are") + " missing"
    if assessment.observed.imported is not None:
        records = {0: "no row was", 1: "1 row was"}.get(refused, f"{refused:,} rows were") + " skipped"
    figure = f"Each metric's source covers {qualifier}{share(covered)} of the units; {records}."
    if unexposed := sum(assessment.unexposed):
        figure += f" Units with outcomes before any exposure: {unexposed:,}."
    return figure


def _unrelayed_records(assessment: Assessment, metrics: Sequence[Metric | Ratio]) -> Iterator[Objection]:
    losses = assessment.observed.losses
    counts = []
    if losses.unrelayed_exposures > UNRELAYED_SHARE * sum(assessment.observed.units.values()):
        counts.append(f"{losses.unrelayed_exposures:,} of the records for exposures")
    for metric in metrics:
        lost = assessment.unrelayed(metric)
        if lost:
            counts.append(f"{lost:,} of the records for {plain(metric.name)}")
    if counts:
        # Harm may be an artefact of the loss, so it pauses the candidate instead of rolling it back.
        looks_worse = any(assessment.verdict(metric) == "worse" for metric in metrics if assessment.unrelayed(metric))
        yield assessment.objection("unrelayed", counts=listed(counts), breaks=looks_worse)


def _missing_records(assessment: Assessment) -> Iterator[Objection]:
    observed = assessment.observed
    losses = assessment.observed.losses
    if losses.unaccounted:
        yield assessment.objection("unaccounted", breaks=True)

    refused = [f"{count:,} of {name}" for name, count in zip(assessment.names, assessment.refused, strict=True)]
    counts = listed([*refused, f"{losses.unassigned:,} without a variation"] if losses.unassigned else refused)
    units = sum(observed.units[name] for name in assessment.names)
    kind = "refusals" if observed.imported is None else "skips"
    if assessment.has_unequal_refusals:
        yield assessment.objection(f"unequal_{kind}", counts=counts, breaks=True)
    elif sum(assessment.refused) + losses.unassigned > LOST_SHARE * units:
        yield assessment.objection(f"many_{kind}", counts=counts)

    if losses.expired > LOST_SHARE:
        yield assessment.objection("gap", share=losses.expired)
    for text in observed.imported.unused_columns if observed.imported else ():
        yield assessment.objection("unused_column", text=text)


def _verdict_objection(assessment: Assessment, metric: Metric | Ratio) -> Objection | None:  # noqa: PLR0911 - one per cause
    """Return the objection for the cause of a metric's verdict, if that is a fault of its values."""
    ruling, comparison, _ = assessment.judgements[metric.name]
    coverage = assessment.trial.metrics[metric.name].coverage
    match ruling.ground:
        case "unusable_source":
            return assessment.objection("unusable_source", problem=coverage.problem)
        case "lost_field":
            return assessment.objection("lost_field", since=coverage.gaps[-1][0], breaks=True)
        case "no_values":
            return assessment.objection("no_values", breaks=True)
        case "only_yes":
            known = min(sample.known for sample in comparison.pair if sample.arm)
            return assessment.objection("only_yes", share=1 - known, breaks=True)
        case "shortfall" if ruling.shortfall:
            return _missing_data_objection(assessment, metric, ruling.shortfall)
        case "stopped_source" if where := ruling.silence:
            place = f"in the {where}" if isinstance(where, str) else f"for {where.attribute} {where.value}"
            return assessment.objection("silent_part", place=place, breaks=True)
        case "stopped_source" if stop := coverage.stop:
            other, name = assessment.names if stop.is_of_candidate else assessment.names[::-1]
            return assessment.objection(
                "stopped_source", variation=name, other=other, since=stop.since, breaks=stop.is_of_candidate
            )
        case "dominant" if ruling.dominant and ruling.verdict == "open" and assessment.observed.phase == "ab":
            return _influence_objection(assessment, metric, ruling.dominant)
    return None


def _missing_data_objection(assessment: Assessment, metric: Metric | Ratio, missing: Shortfall) -> Objection:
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
        breaks=missing.pauses,
    )


def _influence_objection(assessment: Assessment, metric: Metric | Ratio, dominant: Dominant) -> Objection:
    without = assessment.judge_part(metric, dominant.others, assessment.standard(metric).level)
    row = effect_row(metric, assessment.names.candidate, without)
    whole = f"a variation's {dominant.whole}"
    return assessment.objection("dominant", dominant=dominant, share=dominant.share, whole=whole, row=row)


def _coverage_objection(assessment: Assessment, metric: Metric | Ratio) -> Objection | None:
    """Return an objection if a metric's source has not delivered for too many units."""
    stats = assessment.trial.metrics[metric.name]
    if stats.overall.candidate.arm is None:
        return assessment.objection("no_value_yet")
    if not stats.coverage.gaps:
        return None

    since, until = stats.coverage.gaps[-1]
    is_provisional = assessment.observed.phase != "ab"
    delay = SOURCE_DELAY + timedelta(microseconds=metric.window_us if is_provisional else 0)
    if stats.coverage.has_tail and until - since > delay:
        stray_id = stats.coverage.stray_id
        return assessment.objection("silent_source" if stray_id is None else "stray_rows", since=since, id=stray_id)

    uncovered = _uncovered_share(assessment, metric)
    if uncovered > UNCOVERED_SHARE and not is_provisional:
        return assessment.objection("uncovered", share=1 - uncovered)
    return None


def _uncovered_share(assessment: Assessment, metric: Metric | Ratio) -> float:
    uncovered = assessment.trial.metrics[metric.name].coverage.uncovered_units
    covered = sum(sample.units for sample in assessment.judgements[metric.name].comparison.pair)
    return uncovered / max(uncovered + covered, 1)
