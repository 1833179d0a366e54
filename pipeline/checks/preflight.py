"""The checks that a worker runs at start. `evidence status` and `evidence topics check` run the same ones."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from contracts.errors import (
    DamagedFile,
    EvidenceError,
    KafkaUnavailable,
    NotPermitted,
    OffsetsLost,
    SettingsError,
    TopicsUnfit,
)
from contracts.flags import Contract
from contracts.records import TopicOffsets
from contracts.wire.kinds import KINDS
from pipeline.checks.other_readers import check_other_readers
from pipeline.read.continuity import check_continuity, check_group, lost_offsets_error, partition_count
from pipeline.read.reused_offsets import ReadPosition, reused_offset_error, reused_offsets
from runtime.kafka.topics import out_of_range
from runtime.settings import Settings
from sinks.committing.lineage import LAKE_FILE, Lineage, newest_manifests, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.folders import Folder
from sinks.storage import Storage, damaged_file_fix


def start_problems(
    settings: Settings, storage: Storage, topics: Mapping[str, TopicOffsets], contracts: Iterable[Contract]
) -> Iterator[EvidenceError]:
    """Yield each reason why a worker cannot start, once. `topics` has the state of all three source topics."""
    lake_id = read_lake_id(storage) if storage.exists(LAKE_FILE) else "(not created yet)"
    manifests = newest_manifests(storage)
    checks: list[Callable[[], object]] = [
        partial(partition_count, topics),
        partial(check_group, settings, lake_id, min(topic.partitions for topic in topics.values())),
        partial(check_other_readers, settings, manifests, topics),
        partial(_check_retention, settings, contracts),
        *(partial(check_continuity, manifest, topics, lake_id) for manifest in manifests),
        partial(_check_kinds, settings, manifests),
        partial(_check_ends, settings, manifests, topics),
        partial(_check_segments, storage, manifests),
    ]
    reported = set()
    for check in checks:
        try:
            check()
        except EvidenceError as problem:
            if str(problem) not in reported:
                reported.add(str(problem))
                yield problem


def known_start_problems(
    settings: Settings, storage: Storage, topics: Mapping[str, TopicOffsets], contracts: Iterable[Contract]
) -> list[EvidenceError]:
    """Return the `start_problems`, except checks that Kafka did not answer.

    A command may have fewer permissions than workers.
    """
    problems = start_problems(settings, storage, topics, contracts)
    return [problem for problem in problems if type(problem) not in {KafkaUnavailable, NotPermitted}]


def truncated_partitions(
    settings: Settings, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]
) -> dict[tuple[str, int], OffsetsLost]:
    """Find the topic partitions that have lost records that the lake has read. Return the error for each of them."""
    saved_states = {
        (saved.name, manifest.partition): saved
        for manifest in manifests
        for saved in manifest.topics.values()
        if (topic := topics.get(saved.name)) and saved.is_topic(topic.topic_id) and manifest.partition in topic.end
    }
    beyond_end = {
        (name, number): saved.next_offset
        for (name, number), saved in saved_states.items()
        if saved.next_offset > topics[name].end[number]
    }
    errors = {}
    # Confirm with a fetch, because workers may have read further since the end offsets were listed.
    for name, number in sorted(out_of_range(settings, beyond_end)):
        topic = topics[name]
        next_offset = beyond_end[name, number]
        errors[name, number] = lost_offsets_error(name, number, next_offset, topic.first[number], topic.end[number])

    positions = {
        key: ReadPosition(saved.last_record, saved.next_offset)
        for key, saved in saved_states.items()
        if saved.last_record and key not in errors
    }
    for key in reused_offsets(settings, positions):
        errors[key] = reused_offset_error(*key, positions[key].last_record.offset)
    return errors


def _check_retention(settings: Settings, contracts: Iterable[Contract]) -> None:
    """Raise SettingsError if the retention is too short for every flag. Then the setting is wrong, and not one file."""
    contracts = [*contracts]
    suits_any = any(not settings.retention_problem([contract]) for contract in contracts)
    if not suits_any and (problem := settings.retention_problem(contracts)):
        raise SettingsError(problem)


def _check_kinds(settings: Settings, manifests: Sequence[Manifest]) -> None:
    """Raise TopicsUnfit if topics were swapped, for example if the lake's outcomes topic is now set for exposures."""
    kinds = dict(zip(settings.topics, KINDS, strict=True))
    for manifest in manifests:
        for kind, saved in manifest.topics.items():
            if kinds.get(saved.name, kind) != kind:
                raise TopicsUnfit(
                    f"the lake has read {kind}s from topic {saved.name}, not {kinds[saved.name]}s; "
                    "correct EVIDENCE_*_TOPIC, or continue this lake with: evidence topics adopt"
                )


def _check_ends(settings: Settings, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> None:
    for error in truncated_partitions(settings, manifests, topics).values():
        raise error


def _check_segments(storage: Storage, manifests: Sequence[Manifest]) -> None:
    existing = set(storage.list(Folder.SEGMENTS))
    for manifest in manifests:
        missing = manifest.state_file_names() - existing
        if missing and Lineage(storage, manifest.partition).seqs()[-1] <= manifest.seq:
            name = min(missing)
            raise DamagedFile(
                f"{name} is named by manifest {manifest.seq} of partition {manifest.partition} but is gone; "
                f"{damaged_file_fix(name)}"
            )
