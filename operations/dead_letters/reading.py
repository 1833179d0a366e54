"""Reads and filters dead letters from their topics."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from contracts.dead_letters import DLQ_SUFFIX, FALLBACK_PARTITION, REASONS, DeadLetter, wrong_field
from contracts.durations import Instant
from contracts.errors import SettingsError, TopicsUnfit
from contracts.wire.kinds import KINDS, Kind
from contracts.wire.positions import PositionSet, parse_position
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests
from sinks.storage import open_storage


@dataclass(frozen=True, slots=True)
class DeadLetterFilter:
    """Selects dead letters. An empty field matches every dead letter."""

    reasons: Sequence[str] = ()
    flags: Sequence[str] = ()
    origins: Sequence[str] = ()
    """Positions of records, in the format of `DeadLetter.origin`."""
    since: Instant | None = None
    """Selects records that were refused at or after this time."""
    until: Instant | None = None
    """Selects records that were refused before this time."""
    variations: Sequence[str] = ()
    fields: Sequence[str] = ()
    """Selects records by their first wrong field."""
    is_like_example: Callable[[DeadLetter], bool] | None = None
    """The test of `--like`."""
    is_undo: bool = False
    """Whether the command looks for dismissed or waived letters."""

    def __post_init__(self) -> None:
        """Raise SettingsError for an unknown reason or a malformed position."""
        for reason in self.reasons:
            if reason not in REASONS:
                raise SettingsError(f"{reason[:80]!r} is not a reason; the reasons are {', '.join(sorted(REASONS))}")
        for origin in self.origins:
            if parse_position(origin) is None:
                raise SettingsError(f"{origin[:80]!r} is not the position of a record; write it as outcomes/5/17")

    @property
    def selects_orphans(self) -> bool:
        """Whether it selects the outcomes without an exposure that have no dead letter. They must be asked for."""
        return "no_exposure" in self.reasons or bool(self.origins)

    @property
    def selects_settled(self) -> bool:
        """Whether it selects settled records that only the lake has."""
        return self.is_undo or bool(self.origins)

    def matches(self, letter: DeadLetter) -> bool:
        """Return whether a letter meets every criterion that is set."""
        return (
            (not self.reasons or letter.reason in self.reasons)
            and (not self.flags or letter.flag in self.flags)
            and (not self.variations or letter.variation in self.variations)
            and (not self.fields or wrong_field(letter.details) in self.fields)
            and (not self.origins or letter.origin in self.origins)
            and (self.since is None or letter.failed_at_us >= self.since)
            and (self.until is None or letter.failed_at_us < self.until)
            and (self.is_like_example is None or self.is_like_example(letter))
        )


def former_topics(settings: Settings) -> dict[str, Kind]:
    """Return the topics of the lake's earlier generations, each with its kind of event."""
    manifests = newest_manifests(open_storage(settings.lake))
    return {span.topic: cast("Kind", span.kind) for manifest in manifests for span in manifest.earlier_logs}


def letter_kinds(settings: Settings) -> dict[str, Kind]:
    """Map each current or former input topic to its kind of event."""
    return former_topics(settings) | dict(zip(settings.topics, KINDS, strict=True))


def read_letters(  # noqa: PLR0913 - what to read, and from where
    reader: TopicReader,
    sources: Sequence[str],
    chosen: DeadLetterFilter,
    starts: Mapping[tuple[str, int], int] | None = None,
    progress: Callable[[int, int], None] = lambda _done, _all: None,
    *,
    former: Sequence[str] = (),
    seen: PositionSet | None = None,
) -> Iterator[DeadLetter]:
    """Yield the chosen dead letters of these topics, without duplicates.

    `starts` has the first offset to read by dead-letter topic and partition; partitions that it lacks are skipped.
    `progress` gets the number of records read, and the total. Skips records that this software did not write.
    `former` are the topics of earlier generations, whose letters may be in any partition of old or new topics.
    `seen` gets the position of each letter that is read, chosen or not; letters that it already has are skipped.
    Raises TopicsUnfit if a dead-letter topic is missing.
    """
    spans = _spans_to_read(reader, sources, chosen, starts, former)
    done = 0
    total = sum(end - first for first, end in spans.values())
    seen = PositionSet() if seen is None else seen
    for topic, _, records in reader.read(spans):
        for record in records:
            letter = DeadLetter.from_record(record.key, record.value, record.headers)
            if letter is None:
                continue
            is_in_own_queue = letter.topic + DLQ_SUFFIX == topic
            if is_in_own_queue or letter.topic in former:
                is_new = seen.add(letter.position)
                if is_new and chosen.matches(letter):
                    yield letter
        done += len(records)
        progress(done, total)


def _spans_to_read(
    reader: TopicReader,
    sources: Sequence[str],
    chosen: DeadLetterFilter,
    starts: Mapping[tuple[str, int], int] | None,
    former: Sequence[str],
) -> dict[tuple[str, int], OffsetSpan]:
    """Return the offsets to read in each dead-letter partition that may have chosen letters."""
    spans = {}
    for source in dict.fromkeys([*sources, *former]):
        topic = source + DLQ_SUFFIX
        available = reader.spans(topic)
        if not available and source in sources:
            raise TopicsUnfit(f"the topic {topic} does not exist; run: evidence topics create")
        for partition, (first, end) in available.items():
            prefix = f"{source}/" if partition == FALLBACK_PARTITION else f"{source}/{partition}/"
            has_chosen_origin = any(origin.startswith(prefix) for origin in chosen.origins)
            # After a change of topics, a letter may be in any partition, so read them all.
            if has_chosen_origin or former or not chosen.origins:
                start = first if starts is None else max(first, starts.get((topic, partition), end))
                spans[topic, partition] = OffsetSpan(start, end)
    return spans
