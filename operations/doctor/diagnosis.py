"""Reads a sample of the topics in the settings and runs every check on it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from contracts.errors import ContractError, EvidenceError, KafkaError, SettingsError, UnknownFlag
from contracts.text.formatting import count_of
from contracts.times import parse_time_or_age
from operations.doctor.attributes import check_attributes
from operations.doctor.clocks import check_clocks
from operations.doctor.dependence import check_independence
from operations.doctor.exposures import check_exposures
from operations.doctor.findings import CheckResult, DoctorFinding, DoctorReport, FindingDetail, PassedCheck
from operations.doctor.guardrails import check_guardrail_values
from operations.doctor.ids import check_equal_outcomes, check_event_ids, check_request_ids
from operations.doctor.metrics import check_metrics
from operations.doctor.records import (
    check_fields,
    check_keys,
    check_partitioners,
    check_refusals,
    check_retention,
    check_settings,
    check_topics,
)
from operations.doctor.requests import check_attempts, check_feedback, check_pauses
from operations.doctor.rollback_rules import check_rules
from operations.doctor.sample import FlagSample, SampleLimits, TopicsSample, resolved_refusals, take_sample
from operations.doctor.stalls import check_canary_traffic
from operations.doctor.units import check_shared_ids, check_sources, check_unit_events
from operations.doctor.variations import check_early_traffic, check_variations
from operations.forget.records import ForgottenRecords
from operations.memory import gc_disabled
from pipeline.checks.retention_watch import known_shortfalls
from pipeline.flag_files.in_use import known_flags
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from runtime.kafka.topics import lossy_settings, offsets_since
from runtime.settings import Settings
from sinks.storage import open_storage

DEFAULT_RECORDS: Final = 2_000
"""Records to read per partition. Three topics with 12 partitions give 72,000 records, which take seconds to read."""

_CHECKS: Final[Sequence[Callable[[TopicsSample], Iterator[CheckResult]]]] = (
    check_topics,
    check_settings,
    check_retention,
    check_partitioners,
    check_keys,
    check_clocks,
    check_refusals,
    check_fields,
    check_attributes,
    check_event_ids,
    check_equal_outcomes,
    check_feedback,
    check_unit_events,
    check_independence,
)
_FLAG_CHECKS: Final[Sequence[Callable[[FlagSample], Iterator[CheckResult]]]] = (
    check_shared_ids,
    check_sources,
    check_early_traffic,
    check_canary_traffic,
    check_variations,
    check_attempts,
    check_pauses,
    check_request_ids,
    check_exposures,
    check_metrics,
    check_rules,
    check_guardrail_values,
)


def diagnose(
    settings: Settings, records: int | None, since: str | None, seconds: float, flag_key: str | None = None
) -> DoctorReport:
    """Read the newest `records` of each partition, or all since a time, and check them.

    Raises SettingsError for options that do not go together, ContractError if no flag file is valid, UnknownFlag if
    none has `flag_key`, KafkaUnavailable if no broker answers.
    """
    now = Clock().now()
    if records is not None and since is not None:
        raise SettingsError("--records and --since both say how much to read; give one of them")
    start = parse_time_or_age(since, now)
    storage = open_storage(settings.lake)
    files = known_flags(settings.flags, storage)
    if not files.contracts:
        raise files.errors[0]
    if flag_key is not None and flag_key not in files.contracts.flags:
        known = ", ".join(sorted(files.contracts.flags))
        invalid = f"; not used: {files.errors[0]}" if files.errors else ""
        raise UnknownFlag(f"the flag files have no flag {flag_key}; they have: {known}{invalid}")
    reader = KafkaReader(settings)
    with gc_disabled():
        starts = {} if start is None else offsets_since(settings, settings.topics, start)
        limits = SampleLimits(records or DEFAULT_RECORDS, start, starts, seconds)
        with suppress(EvidenceError):  # the doctor can do without the lake
            limits = replace(limits, forgotten=ForgottenRecords(storage))
        sample = take_sample(reader, settings, files.contracts, limits, now)
        with suppress(KafkaError):  # the sample has the topics that cannot be read
            sample = replace(sample, lossy_settings=lossy_settings(settings, files.contracts))
        try:
            sample = replace(sample, short_retention=known_shortfalls(settings, storage, now))
        except EvidenceError:  # the report then says that retention was not checked
            sample = replace(sample, short_retention=None)
        with suppress(EvidenceError):  # without the lake, every rejected record counts as unresolved
            sample = replace(sample, resolved=resolved_refusals(sample, storage))
        return run_checks(sample, files.errors, flag_key)


def run_checks(
    sample: TopicsSample, wrong_files: Sequence[ContractError] = (), flag_key: str | None = None
) -> DoctorReport:
    """Run the checks of the topics, then those of each flag, or only of `flag_key`.

    `wrong_files` has the errors of invalid flag files. A flag's results begin with its key. What one check has passed
    for a flag is joined into one line.
    """
    results: list[CheckResult] = []
    if wrong_files:
        details = [FindingDetail(str(error)) for error in wrong_files]
        seen = f"{count_of(len(details), 'flag file', 'are')} not used."
        results.append(DoctorFinding("invalid_flag_files", seen, details))
    for check in _CHECKS:
        results += check(sample)
    flags = [flag for flag in sample.flags if flag_key in {None, flag.contract.flag_key}]
    for check_flag in _FLAG_CHECKS:
        for flag in flags:
            key = flag.contract.flag_key
            flag_results = [*check_flag(flag)]
            results += [
                replace(result, seen=f"{key}: {result.seen}")
                for result in flag_results
                if not isinstance(result, PassedCheck)
            ]
            if passed := "; ".join(result.seen for result in flag_results if isinstance(result, PassedCheck)):
                results.append(PassedCheck(f"{key}: {passed}"))
    return DoctorReport(sample, results)
