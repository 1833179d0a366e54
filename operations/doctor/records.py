"""Checks topics and single records: partitions, keys, refusals, ignored fields."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import pyarrow as pa

from contracts.events import MODELS
from contracts.flags import ContractBook
from contracts.text.formatting import count_of
from contracts.text.lookalikes import closest_name
from contracts.text.one_line import safe_bytes, shorten
from contracts.wire.forms import standard_only_fields
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.partitioners import crc32_partition, fnv1a_partition, murmur2_partition
from operations.doctor.clocks import wrong_time_unit
from operations.doctor.findings import (
    CheckResult,
    DoctorFinding,
    DoctorNote,
    FindingDetail,
    NotChecked,
    PassedCheck,
    SampleShare,
)
from operations.doctor.sample import SampledRefusal, SampledTopic, TopicsSample

MIN_EXPLAINED_SHARE: Final = 0.9
"""A partitioner is reported as the cause if it predicts the partition of this share of the misplaced records.

The share is high because, with two partitions, any partitioner predicts 50% by chance.
"""

_MAX_SHOWN: Final = 8  # the number of causes or fields that are listed
_MAX_KEY_LENGTH: Final = 60  # characters of a key
_FALLBACK: Final = "fallbackUsed"

_REFUSALS: Final = {
    "refused_records": "Workers reject {}.",
    "route_as_variation": "The variation is the name of a model route in {}.",
    "wrong_time_unit": "The time is in the wrong unit in {}.",
}


class _RefusalCause(NamedTuple):
    """One reason for which many records of a topic and flag are refused."""

    finding_id: str
    records: int
    detail: FindingDetail


def check_topics(sample: TopicsSample) -> Iterator[CheckResult]:
    """Check that the topics exist, can be read, have records, and have the same number of partitions."""
    for topic in sample.topics:
        if topic.error:
            yield DoctorFinding("unreadable_topic", f"{topic.name}: {topic.error}.")
        elif not topic.partitions:
            yield DoctorFinding("missing_topic", f"The topic {topic.name} does not exist.")
        elif topic.stopped:
            yield NotChecked(f"the newest records of {topic.name}, as reading them took too long; raise --time-limit")
        elif not topic.records and topic.kind != "guardrail":
            yield DoctorFinding("empty_topic", f"{topic.name} has no records, or none in the requested time range.")
    counts = {topic.name: topic.partitions for topic in sample.topics if topic.partitions}
    if len(set(counts.values())) > 1:
        numbers = ", ".join(f"{name} has {count}" for name, count in counts.items())
        highest = max(counts.values())
        commands = [
            FindingDetail(f"kafka-topics.sh --alter --topic {name} --partitions {highest}")
            for name, count in counts.items()
            if count < highest
        ]
        seen = f"The topics differ in their number of partitions: {numbers}."
        yield DoctorFinding("unequal_partitions", seen, commands)
    elif len(counts) == len(sample.topics):
        yield PassedCheck(f"all three topics exist, with {count_of(sample.exposures.partitions, 'partition')} each")


def check_settings(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report the topics' settings that lose events. The sample cannot show records that are gone."""
    by_severity = defaultdict[str, list[FindingDetail]](list)
    for problem in sample.lossy_settings:
        if problem.severity == "note":
            yield NotChecked(f"whether {problem.topic} loses events: it {problem.message}; {problem.remedy}")
        else:
            by_severity[problem.severity].append(FindingDetail(f"{problem.topic} {problem.message}; {problem.remedy}"))
    if "error" in by_severity:
        yield DoctorFinding("topic_loses_events", "Settings of topics lose events.", by_severity["error"])
    if "warning" in by_severity:
        yield DoctorFinding("topic_may_lose_events", "Settings of topics may lose events.", by_severity["warning"])


def check_retention(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report the workers' retention periods that are too short for a test."""
    if sample.short_retention is None:
        yield NotChecked("whether retention is long enough for the tests, as the lake cannot be read")
    elif sample.short_retention:
        details = [FindingDetail(str(shortfall)) for shortfall in sample.short_retention]
        yield DoctorFinding("short_retention", "Retention deletes data that a test needs.", details)


def check_partitioners(sample: TopicsSample) -> Iterator[CheckResult]:
    """Check that each key is in the partition that Java's partitioner chooses."""
    total = wrong = 0
    details_by_partitioner = defaultdict[str, list[FindingDetail]](list)
    for topic in sample.topics:
        # One example record for each pair of key and partition, so that a frequent key counts once.
        positions = {(event.key, event.partition): event.position for event in topic.events if event.key}
        expected_partitions = _java_partitions((key for key, _ in positions), topic.partitions)
        misplaced = [
            (key, actual)
            for (key, actual), expected in zip(positions, expected_partitions, strict=True)
            if actual != expected
        ]
        share = SampleShare(len(misplaced), len(positions))
        total += share.total
        wrong += share.part
        if share.is_substantial:
            detail = FindingDetail(
                f"{topic.name}: {share.of('key', 'are')} in the wrong partition", positions[misplaced[0]]
            )
            details_by_partitioner[_identify_partitioner(misplaced, topic.partitions)].append(detail)
    for partitioner, details in details_by_partitioner.items():
        yield DoctorFinding("wrong_partitioner", f"Keys are placed by {partitioner}.", details)
    if total and not details_by_partitioner:
        yield PassedCheck(f"{SampleShare(wrong, total).complement.of('key', 'are')} in the right partition")


def _identify_partitioner(misplaced: Sequence[tuple[bytes | None, int]], partitions: int) -> str:
    """Name the partitioner that explains the misplaced keys, which are pairs of key and actual partition."""
    keys = [key or b"" for key, _ in misplaced]

    def explained_by(predictions: Iterable[int]) -> bool:
        """Return whether a partitioner's predictions match nearly all actual partitions."""
        correct_count = sum(actual == predicted for (_, actual), predicted in zip(misplaced, predictions, strict=True))
        return correct_count >= MIN_EXPLAINED_SHARE * len(misplaced)

    if explained_by(crc32_partition(key, partitions) for key in keys):
        return "CRC32, the default of librdkafka (clients for Python, Go, .NET, Node, PHP, Ruby)"
    if explained_by(fnv1a_partition(key, partitions) for key in keys):
        return "FNV-1a, the default of Sarama (Go)"
    for fewer in range(partitions - 1, 1, -1):
        if explained_by(_java_partitions(keys, fewer)):
            return f"murmur2 over {fewer} partitions, as before the topic had {partitions}"
    return "no known partitioner: at random, round-robin, or manually"


def _java_partitions(keys: Iterable[bytes | None], partitions: int) -> list[int]:
    """Return the partitions that Java chooses. Keys need not be UTF-8: only their bytes are hashed."""
    return [*map(int, murmur2_partition(pa.array(keys, pa.binary()).view(pa.string()), partitions))]


def check_keys(sample: TopicsSample) -> Iterator[CheckResult]:
    """Check that the key of each record is its unit ID."""
    total = wrong = 0
    details = []
    for topic in sample.topics:
        mismatched = [event for event in topic.events if event.key != event.unit.encode()]
        share = SampleShare(len(mismatched), len(topic.events))
        total += share.total
        wrong += share.part
        if share.is_substantial:
            first = mismatched[0]
            key = "no key" if first.key is None else f"the key {shorten(safe_bytes(first.key), _MAX_KEY_LENGTH)}"
            unit = shorten(first.unit, _MAX_KEY_LENGTH)
            details.append(
                FindingDetail(f"{topic.name}: {share.of('record')}, such as {key} for the unit {unit}", first.position)
            )
    if details:
        yield DoctorFinding("key_is_not_unit_id", "The message key is not the unit ID.", details)
    elif total:
        yield PassedCheck(f"{SampleShare(wrong, total).complement.of('record', 'have')} the unit ID as key")


def check_refusals(sample: TopicsSample) -> Iterator[CheckResult]:
    """Check which records workers refuse, and why. Replayed, dismissed and waived records only get a note."""
    model_routes = {route.model_route for contract in sample.book for route in contract.variations.values()}
    model_routes |= {refused.route for refused in sample.exposures.refused}
    causes = [cause for topic in sample.topics for cause in _refusal_causes(topic, sample, model_routes)]
    causes.sort(key=attrgetter("records"), reverse=True)
    total = sum(topic.records for topic in sample.topics)
    for finding_id, template in _REFUSALS.items():
        own_causes = [cause for cause in causes if cause.finding_id == finding_id]
        if not own_causes:
            continue
        details = [cause.detail for cause in own_causes[:_MAX_SHOWN]]
        if len(own_causes) > _MAX_SHOWN:
            details.append(FindingDetail(f"and {count_of(len(own_causes) - _MAX_SHOWN, 'more cause')}"))
        share = SampleShare(sum(cause.records for cause in own_causes), total)
        yield DoctorFinding(finding_id, template.format(share.of("record")), details)
    if sample.resolved:
        resolved = SampleShare(len(sample.resolved), total).of("record", "were")
        yield DoctorNote(
            f"{resolved} rejected, and already replayed, dismissed or waived; make sure that the cause is fixed"
        )
    elif total and not causes:
        accepted = SampleShare(sum(len(topic.accepted) for topic in sample.topics), total)
        yield PassedCheck(f"{accepted.of('record', 'are')} accepted by workers")


def _refusal_causes(
    topic: SampledTopic, sample: TopicsSample, routes: Collection[str | None]
) -> Iterator[_RefusalCause]:
    """Yield each cause of a topic's refusals, for the flags that have many unresolved refusals."""
    book = sample.book
    unresolved = [refused for refused in topic.refused if refused.position not in sample.resolved]
    valid_counts = Counter(event.flag for event in topic.events)
    refusal_counts = Counter(refused.flag for refused in unresolved)
    records_by_cause = defaultdict[tuple[str, str, str], list[SampledRefusal]](list)
    for refused in unresolved:
        records_by_cause[refused.flag, *_classify_refusal(refused, book, routes)].append(refused)
    for (flag, finding, problem), records in records_by_cause.items():
        contract = book.flags.get(flag)
        # The refusals of an unknown flag are measured against the whole topic.
        total = valid_counts[flag] + refusal_counts[flag] if contract else topic.records
        if SampleShare(refusal_counts[flag], total).is_substantial:
            variation_counts = Counter(refused.variation for refused in records)
            variations = contract.variations if contract else ()
            counts = [f"{name} {variation_counts[name]:,}" for name in variations if variation_counts[name]]
            by_variation = f"; by variation: {', '.join(counts)}" if counts else ""
            subject = f"{topic.name}, {flag}" if contract else topic.name
            text = f"{subject}: {SampleShare(len(records), total).of('record')}: {problem}{by_variation}"
            yield _RefusalCause(finding, len(records), FindingDetail(text, records[0].position))


def _classify_refusal(refused: SampledRefusal, book: ContractBook, routes: Collection[str | None]) -> tuple[str, str]:
    """Return which finding a refused record belongs to, and what is wrong with it."""
    if (time_problem := wrong_time_unit(refused)) is not None:
        return "wrong_time_unit", time_problem
    if refused.reason == "unknown_variation" and refused.variation is not None and refused.variation in routes:
        return "route_as_variation", f"{refused.variation} is a model route"
    contract = book.flags.get(refused.flag)
    similar_name = None
    if refused.reason == "unknown_variation" and refused.variation and contract:
        similar_name = closest_name(refused.variation, contract.variations)
    elif refused.reason == "unknown_flag":
        similar_name = closest_name(refused.flag, book.flags)
    hint = f"; did you mean {similar_name}?" if similar_name else ""
    return "refused_records", f"{refused.reason}, {refused.problem}{hint}"


def check_fields(sample: TopicsSample) -> Iterator[CheckResult]:
    """Report the fields that workers ignore, if they are misspelt or malformed standard fields.

    Other ignored fields are the user's own, and are only listed.
    """
    metric_fields = {
        metric.field for flag in sample.flags for metric in flag.contract.plain_metrics if metric.table is None
    }
    details = [*_find_versions_without_id(sample.outcomes)]
    custom_fields: list[str] = []
    for topic in sample.topics:
        counts = Counter(odd_field for event in topic.accepted for odd_field in event.odd_fields)
        standard_fields = standard_only_fields(topic.kind)
        absent = _absent_fields(topic) & standard_fields if counts else set()
        for odd_field, count in counts.most_common():
            share = SampleShare(count, len(topic.accepted))
            if odd_field.name == _FALLBACK:
                yield NotChecked(f"whether calls fall back: {share.of('exposure', 'lack')} {_FALLBACK}")
            # `check_metrics` reports the fields that metrics read.
            elif share.is_substantial and not (topic.kind == "outcome" and odd_field.name in metric_fields):
                is_standard = odd_field.name.partition(".")[0] in standard_fields or odd_field.name == VERSION_MARKER
                similar_name = None if is_standard else closest_name(odd_field.name, absent)
                if similar_name or is_standard:
                    hint = f"; did you mean {similar_name}?" if similar_name else ""
                    example = next(event.position for event in topic.accepted if odd_field in event.odd_fields)
                    text = f"{topic.name}: {odd_field.name} is {odd_field.why} in {share.of('event')}{hint}"
                    details.append(FindingDetail(text, example))
                else:
                    custom_fields.append(f"{odd_field.name} of {topic.name}")
    if details:
        yield DoctorFinding("ignored_fields", "Workers ignore fields that should count.", details)
    if custom_fields:
        more = f" and {len(custom_fields) - _MAX_SHOWN} more" if len(custom_fields) > _MAX_SHOWN else ""
        listed = ", ".join(custom_fields[:_MAX_SHOWN]) + more
        yield PassedCheck(
            f"fields of your own are accepted, and ignored until a metric's where condition names them: {listed}"
        )


def _find_versions_without_id(topic: SampledTopic) -> Iterator[FindingDetail]:
    """Report corrections that cannot find their original, since they have neither its ID nor its time."""
    versioned = [event for event in topic.accepted if VERSION_MARKER in event.values]
    # Without `timestamp`, an event gets its record's time. A producer may also give its records their events' times.
    undated = [event for event in versioned if event.event_id is None and event.time == event.record_time]
    moments = Counter((event.unit, event.name, event.time) for event in topic.accepted)
    without_id = [
        event for event in undated if event.values[VERSION_MARKER] and moments[event.unit, event.name, event.time] == 1
    ]
    if (share := SampleShare(len(without_id), len(versioned))).is_substantial:
        text = (
            f"{share.of('correction', 'lack')} both an eventId and the original's timestamp, so no outcome is corrected"
        )
        yield FindingDetail(f"{topic.name}: {text}", without_id[0].position)


def _absent_fields(topic: SampledTopic) -> set[str]:
    """Return the optional fields that no event of the topic has."""
    batches = topic.columns + topic.unit_columns
    absent = set()
    for name, field in MODELS[topic.kind].model_fields.items():
        if all(name in batch.schema.names for batch in batches):
            values = (value for batch in batches for value in batch[name].to_pylist())
            if all(value is None or value == [] for value in values):
                absent.add(str(field.alias))
    # Without `timestamp`, an event gets its record's time.
    if all(event.time == event.record_time for event in topic.accepted):
        absent.add("timestamp")
    return absent
