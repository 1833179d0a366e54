"""The proof of data quality: each deciding metric's source covers the units, and hardly any records are missing."""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.metrics.traits import (
    absent_event_fix,
    doubts_free_calls,
    free_fix,
    needs_prices,
    needs_usage,
    omissible_field,
    omission_fix,
    omitted_false_fix,
    optional_fix,
)
from contracts.text.formatting import amount, count_of, share
from readout.dead_letter_result import Excuse
from readout.decide.assessment import CandidateAssessment
from readout.decide.changed_data import object_to_changes
from readout.decide.missing_data import MissingData, MissingKind
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.omissions import Omission, find_omissions, find_only_answer
from readout.decide.optional_values import is_optional, response_rates
from readout.decide.proofs.doubted_ids import describe_all_doubted_ids, id_objections
from readout.decide.proofs.proof import Proof
from readout.decide.questions import withholding_questions
from readout.decide.silences import SilentSubgroup
from readout.format import capitalize_first, join_names, moment, plain, shortlist
from readout.observed import MetricStats, SourceStop, metrics_by_role
from readout.thresholds import MAX_LOST_SHARE, MAX_MISSING_SHARE, MAX_SOURCE_DELAY, MAX_UNCOVERED_SHARE
from signals.signal import LOST_NAME_PREFIX

_MISSING_DATA_CAUSES: Final[dict[MissingKind, Cause]] = {
    "events": Cause.LACKS_EVENTS,
    "reports": Cause.LACKS_REPORTS,
    "values": Cause.LACKS_VALUES,
    "zeros": Cause.DOUBTED_ZEROS,
    "rare_events": Cause.DOUBTED_ZEROS,
    "outcomes": Cause.LACKS_VALUES,
    "fields": Cause.LACKS_FIELDS,
    "calls": Cause.LACKS_CALLS,
    "amounts": Cause.LACKS_AMOUNTS,
    "ids": Cause.LACKS_IDS,
    "exposures": Cause.LACKS_EXPOSURES,
    "responses": Cause.LACKS_RESPONSES,
}

_EXCUSES: Final[dict[Excuse, str]] = {
    "copied": "with a valid copy",
    "unread": "of an event that no metric reads",
    "outside": "from outside their unit's metric windows",
    "other_variation": "of a variation outside the test",
    "foreign": "of another flag",
    "unrelated": "without the flag or a unit of the test",
}


def prove_data_quality(assessment: CandidateAssessment) -> Proof:
    """Check that few records are missing, and that each deciding metric has values for the compared units."""
    is_internal = assessment.observed.phase == "internal"  # this state shows whether every metric receives values
    metrics = metrics_by_role(assessment.contract) if is_internal else assessment.deciding_metrics
    doubts = [*withholding_questions(assessment), *id_objections(assessment)]
    objections = [
        *doubts,
        *object_to_changes(assessment.comparison_context, assessment.data_changes, {metric.name for metric in metrics}),
        *_relay_objections(assessment, metrics),
        *_lost_record_objections(assessment),
        *_metric_objections(assessment, metrics),
    ]
    is_complete = not (_has_deleted_data(assessment) or assessment.observed.losses.is_lake_late)
    asks_about_ids = any(objection.rule == "ids" for objection in doubts)
    remarks = ["" if asks_about_ids else describe_all_doubted_ids(assessment), _describe_equal_events(assessment)]
    remark = " ".join(filter(None, remarks))
    return Proof("evidence", _summarise(assessment, metrics), objections, is_complete, remark)


def describe_gaps(assessment: CandidateAssessment) -> Iterator[str]:
    """Say which metrics have had no event, and which units are left out because a source did not cover them."""
    without_events = []
    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        reads_outcomes = isinstance(metric, Metric) and metric.reads == "outcome"
        has_only_defaults = all(sample.summary and not sample.units_with_rows for sample in stats.overall)
        if reads_outcomes and has_only_defaults and not stats.coverage.problem:
            without_events.append(plain(metric.name))
    if without_events:
        names = shortlist(without_events)
        yield f"No event has come for {names}, which counts as 0. If that is wrong, check the event name."

    for name, stats in assessment.stats.metrics.items():
        if stored_since := stats.coverage.stored_since:
            why = "was not stored before the flag file named it."
            if stats.coverage.was_unsent:
                why = "did not come before. To count events without it, list the wanted values and null in the where."
            yield (
                f"The data for {plain(name)} begins with the units that enter after {moment(stored_since)} UTC: "
                f"the field {stats.coverage.unstored_field} {why}"
            )

    metrics_by_gaps: dict[tuple[str, str], list[str]] = {}
    for name, stats in assessment.stats.metrics.items():
        if gaps := [f"{moment(since)} to {moment(until)}" for since, until in stats.coverage.gaps]:
            changes = assessment.observed.data_changes
            is_unmatched = any(change.is_about_ids and name in change.metrics for change in changes)
            why = "no event or row matches them" if is_unmatched else "the event or table has no data"
            metrics_by_gaps.setdefault((why, shortlist(gaps)), []).append(plain(name))
    for (why, gaps_text), metric_names in metrics_by_gaps.items():
        yield (
            f"Left out of {shortlist(metric_names)} in all variations, because {why}: "
            f"units that entered from {gaps_text} UTC."
        )


def describe_responses(assessment: CandidateAssessment) -> Iterator[str]:
    """For each deciding metric with optional values, such as ratings, say how many units have a value."""
    names = assessment.names
    for metric in assessment.deciding_metrics:
        rates = response_rates(assessment.verdicts[metric.name].comparison.pair)
        if is_optional(metric, rates):
            control, candidate = (amount(rate, "proportion") for rate in rates)
            yield (
                f"The figures for {plain(metric.name)} cover only the units that have a value: {candidate} in "
                f"{names.candidate}, {control} in {names.control}."
            )


def describe_omissions(assessment: CandidateAssessment) -> Iterator[str]:
    """Name each field whose false or 0 may be left out, unless the metric's objection names that field."""
    for metric in metrics_by_role(assessment.contract):
        verdict = assessment.verdicts[metric.name]
        if metric in assessment.deciding_metrics and (verdict.omission or verdict.cause in {"only_yes", "only_no"}):
            continue

        stats = assessment.stats.metrics[metric.name]
        omissions = [*find_omissions(metric, stats)]
        for omission in omissions:
            yield str(_omission_objection(assessment, omission, stops_rollout=False))

        answer = find_only_answer(metric, stats, verdict.comparison.pair, assessment.subgroup_context.sent_for_no)
        if answer is not None and not omissions and verdict.comparison.has_enough:
            yield str(_only_answer_objection(assessment, metric, answer))


def describe_strays(assessment: CandidateAssessment) -> Iterator[str]:
    """Mention the stray records that do not count as missing."""
    if assessment.strays.groups and not assessment.unequal_strays:
        counts = join_names(
            f"{count:,} of {name}" for name, count in zip(assessment.names, assessment.strays.count(), strict=True)
        )
        yield (
            "Some rejected records about the test's units have an unknown variation before the unit's entry, are "
            f"unreadable or name no known flag: {counts}. They may not belong to the test, and the variations do not "
            "differ significantly in them, so they do not count as missing."
        )


def _summarise(assessment: CandidateAssessment, metrics: Sequence[Metric | RatioMetric]) -> str:
    """Say how many units are left out for gaps in the metrics' sources, and how many records are missing."""
    uncovered = max((_uncovered_share(assessment, metric) for metric in metrics), default=0)
    gaps = f"Data outages leave out up to {share(uncovered)} of the units" if uncovered else "No data outage was found"
    text = f"{gaps}; {_describe_missing_records(assessment)}."
    if _has_deleted_data(assessment):
        text = (
            f"Retention has deleted data of the first units. Apart from that, {_describe_missing_records(assessment)}."
        )
    if added := [metric.name for metric in metrics if assessment.stats.metrics[metric.name].coverage.stored_since]:
        text += f" That leaves out the first units for {shortlist([*map(plain, added)])}, whose data begins later."
    if unexposed := sum(assessment.unexposed):
        text += f" Units with outcomes before any exposure: {unexposed:,}."
    if excused := assessment.observed.losses.excused:
        records = "Rejected records" if assessment.observed.imported is None else "Skipped rows"
        counts = join_names(f"{count:,} {_EXCUSES[excuse]}" for excuse, count in excused.items())
        text += f" {records} that do not matter: {counts}."
    return text


def _describe_equal_events(assessment: CandidateAssessment) -> str:
    losses = assessment.observed.losses
    remarks = []
    if losses.equal_events:
        remarks.append(
            f"Dropped as copies: {count_of(losses.equal_events, 'event')} without an eventId, with the content and "
            "time of another. If such events are distinct, give each an eventId."
        )
    if losses.counted_equal_events:
        remarks.append(
            f"Counted although they may be copies: at least {count_of(losses.counted_equal_events, 'outcome')} without "
            "an eventId and a timestamp, with the content of another. If you send events again, give each an eventId."
        )
    return " ".join(remarks)


def _has_deleted_data(assessment: CandidateAssessment) -> bool:
    """Return whether retention has deleted compared units, or their values of any metric."""
    return assessment.observed.lacks_deciding_data or bool(assessment.observed.deleted)


def _describe_missing_records(assessment: CandidateAssessment) -> str:
    """Say how many records were refused, lost or wrongly dropped as duplicates, or how many rows an import skipped."""
    losses = assessment.observed.losses
    # Refused records of either variation, dead letters without a variation, and records that the relay has lost.
    missing = sum(assessment.refused) + losses.unassigned + losses.unrelayed + assessment.dropped_events
    is_import = assessment.observed.imported is not None
    if is_import and missing:
        return f"{count_of(missing, 'row', 'were')} skipped"
    if losses.is_lake_late:
        late_start = "the lake began after the test, and may lack its first records"
        return f"{late_start}; {missing:,} more are missing" if missing else late_start
    if losses.expired:
        return f"a gap has lost records, and {missing:,} more are missing" if missing else "a gap has lost records"
    if missing:
        return f"{count_of(missing, 'record', 'were')} rejected or lost"
    if losses.waived:
        return f"{count_of(losses.waived, 'skipped row' if is_import else 'rejected record', 'were')} waived"
    return _describe_no_loss(assessment)


def _describe_no_loss(assessment: CandidateAssessment) -> str:
    """Say that nothing is missing. If there are dead letters, the claim leaves them out."""
    is_import = assessment.observed.imported is not None
    if assessment.observed.losses.excused:
        return f"no {'row' if is_import else 'record'} that the test needs is missing"
    scope = " that names the flag" if assessment.strays.groups else ""
    return f"no row{scope} was skipped" if is_import else f"no record{scope} is missing"


def _metric_objections(
    assessment: CandidateAssessment, metrics: Sequence[Metric | RatioMetric]
) -> list[ReleaseObjection]:
    """Return the objections to the metrics' data. Metrics with the same fault share one objection."""
    by_sentence: dict[str, ReleaseObjection] = {}
    for metric in metrics:
        inferred = _verdict_objection(assessment, metric) or _coverage_objection(assessment, metric)
        # An unreadable field or a missing price is the real cause, so it replaces what the statistics suggest.
        cause = _field_objection(assessment, metric, inferred) or _price_objection(assessment, metric, inferred)
        objection = cause or inferred
        if objection:
            sentence = str(objection)
            shared = by_sentence.get(sentence, objection)
            by_sentence[sentence] = replace(shared, metrics=[*shared.metrics, metric.name])
    return [*by_sentence.values()]


def _relay_objections(
    assessment: CandidateAssessment, metrics: Sequence[Metric | RatioMetric]
) -> Iterator[ReleaseObjection]:
    """Yield an objection if the relay has lost more than 1% of the exposures, or of a metric's records."""
    losses = assessment.observed.losses
    counts = []
    if losses.unrelayed_exposures > MAX_MISSING_SHARE * sum(assessment.observed.units.values()):
        counts.append(f"{losses.unrelayed_exposures:,} of the records for exposures")
    for metric in metrics:
        lost = assessment.count_relay_losses(metric)
        if lost:
            counts.append(f"{lost:,} of the records for {plain(metric.name)}")
    if counts:
        # Harm may be an artefact of the loss, so it pauses the candidate instead of rolling it back.
        has_worse_metric = any(
            assessment.verdict(metric) == "worse" for metric in metrics if assessment.count_relay_losses(metric)
        )
        yield assessment.objection(Cause.UNRELAYED, counts=join_names(counts), stops_rollout=has_worse_metric)


def _lost_record_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield objections to records that are unaccounted for, refused or lost in gaps, and to an import's unused data."""
    observed = assessment.observed
    losses = assessment.observed.losses
    if losses.unaccounted:
        yield assessment.objection(Cause.UNACCOUNTED, stops_rollout=True)

    refused = [f"{count:,} of {name}" for name, count in zip(assessment.names, assessment.refused, strict=True)]
    if losses.unassigned:
        refused.append(f"{losses.unassigned:,} without a variation")
    counts = join_names(refused)
    units = sum(observed.units[name] for name in assessment.names)
    is_unequal = assessment.has_unequal_refusals
    if is_unequal or sum(assessment.refused) + losses.unassigned > MAX_LOST_SHARE * units:
        if observed.imported is None:  # workers refuse records; an import skips rows
            cause = Cause.REFUSALS
            finding = "The variations differ in rejected records" if is_unequal else "Many records were rejected"
        else:
            cause = Cause.SKIPS
            finding = "The variations differ in rows that were skipped" if is_unequal else "Many rows were skipped"
        waive = _describe_waiving(assessment)
        yield assessment.objection(cause, finding=finding, counts=counts, waive=waive, stops_rollout=is_unequal)

    if losses.expired > MAX_LOST_SHARE:
        yield assessment.objection(Cause.GAP, share=losses.expired)
    if observed.imported:
        for text in observed.imported.unused_columns:
            yield assessment.objection(Cause.UNUSED_COLUMN, text=text)


def _describe_waiving(assessment: CandidateAssessment) -> str:
    """Say which commands waive the missing records. They leave out the outcomes that only lack their exposure."""
    losses = assessment.observed.losses
    examples = [*losses.examples_without_flag, *(strays.example for strays in assessment.unequal_strays)]
    selections = []
    if losses.reasons or not examples:  # readouts that version 0.13.0 saved have neither
        reasons = "".join(f" --reason {reason}" for reason in losses.reasons)
        selections.append(f"--flag {shlex.quote(assessment.contract.flag_key)}{reasons}")
    selections += [f"--like {example} --all-flags" for example in examples]
    return join_names(f"evidence dlq waive {selection} --why TEXT" for selection in selections)


def _verdict_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection | None:  # noqa: PLR0911 - one per cause
    """Return an objection if a metric's verdict was caused by a problem with its data, such as missing values."""
    verdict = assessment.verdicts[metric.name]
    coverage = assessment.stats.metrics[metric.name].coverage
    if verdict.omission:
        is_wrong = verdict.cause == "only_yes" and not verdict.omission.may_be_intended
        return _omission_objection(assessment, verdict.omission, stops_rollout=is_wrong)
    match verdict.cause:
        case "unusable_source":
            return assessment.objection(Cause.UNUSABLE_SOURCE, problem=coverage.problem)
        case "early_events":
            return assessment.objection(Cause.EARLY_EVENTS)
        case "lost_field":
            return assessment.objection(Cause.LOST_FIELD, since=coverage.gaps[-1][0], stops_rollout=True)
        case "no_values":
            cause = Cause.NO_TOKENS if needs_usage(metric.parts[0]) else Cause.NO_VALUES
            return assessment.objection(cause, stops_rollout=True)
        case "unusable_margin":
            return assessment.objection(Cause.UNUSABLE_MARGIN, value=margin_problem(metric), stops_rollout=True)
        case "only_yes" | "only_no":
            return _only_answer_objection(assessment, metric, answer=int(verdict.cause == "only_yes"))
        case "shortfall" if verdict.missing_data:
            return _missing_data_objection(assessment, metric, verdict.missing_data)
        case "stopped_source":
            return _silence_objection(assessment, verdict.silence, coverage.stop)
        case _:
            return None


def _silence_objection(
    assessment: CandidateAssessment, silent: SilentSubgroup | None, stop: SourceStop | None
) -> ReleaseObjection:
    """Say since when a variation has no events, or in which subgroup the candidate has none."""
    place = ""
    if stop:
        place = f" since {moment(stop.since)} UTC"
    elif silent:
        place = f" in the {silent}" if isinstance(silent, str) else f" for {silent.attribute} {silent.value}"

    is_of_candidate = stop is None or stop.is_of_candidate
    other, name = assessment.names if is_of_candidate else reversed(assessment.names)
    return assessment.objection(
        Cause.LACKS_EVENTS, variation=name, other=other, place=place, stops_rollout=is_of_candidate
    )


def _only_answer_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, answer: int
) -> ReleaseObjection:
    """Ask whether an event is sent for only one answer. A healthy sample looks alike, so only a bad yes pauses."""
    pair = assessment.verdicts[metric.name].comparison.pair
    known_share = sum(sample.units_with_rows for sample in pair) / sum(sample.units for sample in pair)
    is_ratio = isinstance(metric, RatioMetric)
    return assessment.objection(
        Cause.ONLY_ANSWER,
        name=plain(metric.name),
        answer="yes" if answer else "no",
        share=1 - min(known_share, max(response_rates(pair))),
        fix="divide by an event that all units have" if is_ratio else absent_event_fix(metric.parts[0], 1 - answer),
        optional=optional_fix(metric.parts[0]),
        stops_rollout=metric.goal == "decrease",
    )


def _omission_objection(
    assessment: CandidateAssessment, omission: Omission, *, stops_rollout: bool
) -> ReleaseObjection:
    control, candidate = assessment.names
    of_control, of_candidate = (share(use.absent_share) for use in omission.use)
    seen, value, fix = {
        "false": ("always true", "false", omitted_false_fix(omission.metric)),
        "true": ("always false", "true", omission_fix(omission.metric, 1)),
        "zero": ("never 0", "0", omission_fix(omission.metric)),
    }[omission.left_out]
    return assessment.objection(
        Cause.OMITTED_VALUE,
        seen=seen,
        value=value,
        field=omissible_field(omission.metric),
        place="" if omission.only_in is None else f" in {assessment.names[omission.only_in]}",
        absent=f"{of_control} of {control}'s events and {of_candidate} of {candidate}'s",
        fix=fix,
        optional=optional_fix(omission.metric),
        stops_rollout=stops_rollout,
    )


def _field_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, inferred: ReleaseObjection | None
) -> ReleaseObjection | None:
    """Return an objection that quotes the workers' signal about unreadable values in the metric's field.

    An open signal always gives this objection. A signal that has ended gives it only in place of an `inferred`
    objection to missing values, because the signal names the real cause.
    """
    rules = {f"{LOST_NAME_PREFIX}{event}.{part.field}" for part in metric.parts for event in part.events}
    causes_of_missing_values = {
        Cause.LOST_FIELD,
        Cause.NO_VALUES,
        Cause.NO_TOKENS,
        Cause.LACKS_VALUES,
        Cause.LACKS_PRICES,
    }
    lacks_values = inferred is not None and inferred.cause in causes_of_missing_values
    for signal in assessment.observed.signals:
        if signal.rule in rules and (signal.holds or lacks_values):
            stops_rollout = signal.holds or (inferred is not None and inferred.stops_rollout)
            return assessment.objection(
                Cause.UNREADABLE_FIELD, text=capitalize_first(signal.summary), stops_rollout=stops_rollout
            )
    return None


def _price_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, inferred: ReleaseObjection | None
) -> ReleaseObjection | None:
    """Return an objection if a metric reads a cost that none of a variation's answers has. It awaits no window."""
    contract = assessment.contract
    observed = assessment.observed
    cost_part = _find_cost_part(assessment, metric)
    if cost_part is None:
        return None

    stats = assessment.stats.metrics[metric.name]
    call_metrics = [other for other in metrics_by_role(contract) if other.parts[0].event == contract.call_event]
    reported = [_has_rows(assessment.stats.metrics[other.name]) for other in call_metrics]

    unpriced = []
    for side, name in enumerate(assessment.names):
        has_outcomes = stats.coverage.lacks_field or any(has_rows[side] for has_rows in reported)
        unanswered = sum(observed.marks.get(mark, {}).get(name, 0) for mark in ("failed", "cancelled"))
        if has_outcomes and observed.units[name] > unanswered and not _has_rows(stats, cost_part)[side]:
            unpriced.append(name)
    if not unpriced:
        return None
    stops_rollout = inferred is not None and inferred.stops_rollout
    return assessment.objection(Cause.NO_PRICE, variations=join_names(unpriced, "or"), stops_rollout=stops_rollout)


def _find_cost_part(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> int | None:
    """Return the index of the part of a metric that reads the cost of calls, if any."""
    call_event = assessment.contract.call_event
    return next((index for index, part in enumerate(metric.parts) if needs_prices(part, call_event)), None)


def _has_rows(stats: MetricStats, part: int = 0) -> list[bool]:
    """Return for control and the candidate whether any event has given a value to a metric, or to a ratio's part."""
    pair = stats.provisional or stats.overall
    samples = (sample.parts[part] if sample.parts else sample for sample in pair)
    return [sample.units_with_rows > 0 for sample in samples]


def _abandoned_shares(stats: MetricStats) -> list[float]:
    """Return for control and the candidate the share of the calls that lack a metric's usage since they were left."""
    pair = stats.provisional or stats.overall
    return [max(part.abandoned_share for part in (sample, *sample.parts)) for sample in pair]


def _missing_data_objection(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, missing: MissingData
) -> ReleaseObjection:
    """Return the objection to missing data. It names a cause, such as failures, that explains half of the gap."""
    observed = assessment.observed
    control, candidate = assessment.names
    variation, other = (candidate, control) if missing.is_of_candidate else (control, candidate)
    units = max(observed.units[variation], 1)
    failed_share = observed.failed_share(variation)
    refused_share = assessment.refused[missing.is_of_candidate] / units
    missing_share = 1 - missing.shares.actual

    cost_part = _find_cost_part(assessment, metric)
    if cost_part is None and missing.kind == "fields":  # a gateway's own event may have a cost of 0 too
        cost_part = next((index for index, part in enumerate(metric.parts) if doubts_free_calls(part)), None)
    abandoned = _abandoned_shares(assessment.stats.metrics[metric.name])
    own_abandoned, other_abandoned = abandoned[missing.is_of_candidate], abandoned[not missing.is_of_candidate]
    lacks_usage = missing.kind in {"values", "zeros", "outcomes", "fields"}

    cause = _MISSING_DATA_CAUSES[missing.kind]
    why = "was the field renamed?"
    if lacks_usage and own_abandoned - other_abandoned > missing.shares.gap / 2:
        cause = Cause.ABANDONED_STREAMS
    elif missing.kind == "outcomes":
        why = f"are outcomes lost? In {other}, only failed calls lack a value, and those are not counted here."
    elif missing.kind in {"values", "zeros"} and failed_share > missing_share / 2:
        cause, why = Cause.LACKS_VALUES, f"{share(failed_share)} had a call that failed or was cancelled."
    elif missing.kind in {"values", "zeros"} and refused_share > missing_share / 2:
        cause, why = Cause.LACKS_VALUES, "their records were rejected."
    elif missing.kind in {"values", "fields"} and cost_part is not None:
        cause = Cause.LACKS_PRICES
    return assessment.objection(
        cause,
        variation=variation,
        other=other,
        has=missing.shares.actual,
        other_has=missing.shares.expected,
        lacks=missing_share,
        other_lacks=1 - missing.shares.expected,
        abandoned=own_abandoned,
        other_abandoned=other_abandoned,
        why=why,
        place="",
        unit=metric.unit,
        free=free_fix(metric.parts[cost_part or 0]),
        assigned=assessment.contract.unit or "assigned unit",
        stops_rollout=missing.pauses_release,
    )


def _coverage_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection | None:
    """Return an objection if a metric has no value yet, its source has stopped, or it covers too few units."""
    stats = assessment.stats.metrics[metric.name]
    if stats.overall.candidate.summary is None:
        return _no_value_objection(assessment, metric)
    if not stats.coverage.gaps:
        return None

    since, until = stats.coverage.gaps[-1]
    # Before the A/B test, values count while their windows are open, so their rows may come a whole window later.
    is_provisional = assessment.observed.phase != "ab"
    tolerated_delay = MAX_SOURCE_DELAY + timedelta(microseconds=metric.window.minimum if is_provisional else 0)
    if stats.coverage.has_open_gap and until - since > tolerated_delay:
        stray_id = stats.coverage.stray_id  # an example ID, if rows still arrive but match no unit
        return assessment.objection(
            Cause.SILENT_SOURCE if stray_id is None else Cause.STRAY_ROWS, since=since, id=stray_id
        )

    uncovered = _uncovered_share(assessment, metric)
    if uncovered > MAX_UNCOVERED_SHARE and not is_provisional:
        return assessment.objection(Cause.UNCOVERED, share=1 - uncovered)
    return None


def _no_value_objection(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> ReleaseObjection:
    """Return an objection that says whether a metric's values are still provisional, or have not arrived at all."""
    for provisional in assessment.observed.provisional:
        if provisional.name == metric.name and assessment.names.candidate in provisional.variations:
            if provisional.counts_from and provisional.counts_from > assessment.observed.as_of:
                return assessment.objection(Cause.VALUES_PENDING, time=provisional.counts_from)
            return assessment.objection(Cause.VALUES_UNCOUNTED)
    return assessment.objection(Cause.NO_VALUE_YET)


def _uncovered_share(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> float:
    """Return the share of units that are left out of a metric, because its source delivered nothing for their time."""
    uncovered = assessment.stats.metrics[metric.name].coverage.uncovered_units
    covered = sum(sample.units for sample in assessment.verdicts[metric.name].comparison.pair)
    return uncovered / max(uncovered + covered, 1)
