"""Selects dead letters from both places that have them: their topics first, and then the lake."""

# ruff: noqa: PLC0415 - a lake without letters needs no DuckDB, which takes half of the time of `evidence dlq ls`

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Final

from contracts.dead_letters import DeadLetter
from contracts.errors import SettingsError
from contracts.text.one_line import safe_text, shorten
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from contracts.wire.positions import PositionSet
from operations.dead_letters.reading import DeadLetterFilter, former_topics, read_letters
from runtime.kafka.topic_reader import TopicReader
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests
from sinks.replay_ledger import replayed_into
from sinks.storage import open_storage
from sinks.waivers import waived_positions

_FATES_OF_LETTERS: Final = ("refused", "unjoined.late", "unjoined.no_exposure")


def select_letters(
    settings: Settings,
    reader: TopicReader,
    chosen: DeadLetterFilter,
    starts: Mapping[tuple[str, int], int] | None = None,
    progress: Callable[[int, int], None] = lambda _done, _all: None,
) -> Iterator[DeadLetter]:
    """Yield each chosen dead letter once. See `read_letters` for `starts` and `progress`.

    The topics yield their settled letters too. The lake yields settled letters only if the filter asks for them.
    """
    former = [*former_topics(settings)]
    seen = PositionSet()
    read_topics = partial(read_letters, reader, settings.topics, chosen, progress=progress, former=former, seen=seen)
    manifests = newest_manifests(open_storage(settings.lake))  # this machine may have no lake
    if not any(fate.startswith(_FATES_OF_LETTERS) for manifest in manifests for fate in manifest.totals):
        yield from read_topics(starts)
        return

    from operations.dead_letters.lake_letters import LakeLetters

    in_lake = LakeLetters(settings.lake, chosen)
    yield from read_topics(starts)
    in_lake.discard(seen)
    if not chosen.selects_settled:
        in_lake.discard_settled()

    # The lake has other times than the topics, so a remaining record's letter may be before `starts`.
    if in_lake and starts is not None:
        yield from read_topics()
        in_lake.discard(seen)

    yield from (letter for letter in in_lake if letter.topic in (*settings.topics, *former))


def select_for_waiver(lake: str, chosen: DeadLetterFilter) -> Iterator[DeadLetter]:
    """Yield the chosen letters that readouts may count as missing, or for an undo those that are waived.

    It reads only the lake, as readouts do. Raises the errors of `query_tables`.
    """
    from operations.dead_letters.lake_letters import LakeLetters

    in_lake = LakeLetters(lake, chosen)
    storage = open_storage(lake)
    waived = waived_positions(storage)
    if chosen.is_undo:
        yield from (letter for letter in in_lake if letter.position in waived)
        return

    in_lake.discard(waived)
    in_lake.discard(replayed_into(storage, newest_manifests(storage)))
    in_lake.discard_with_exposure()
    yield from in_lake


def require_one_flag(lake: str, named: Collection[str | None]) -> None:
    """Raise SettingsError if letters that name these flags concern several. A letter without a flag concerns all."""
    from sinks.snapshot import known_flag_keys

    flags = {flag for flag in named if flag}
    if not all(named):
        flags |= known_flag_keys(newest_manifests(open_storage(lake)))
    if len(flags) > 1:
        listed = shorten(safe_text(", ".join(sorted(flags))), MAX_MESSAGE_LENGTH)
        raise SettingsError(f"this waiver concerns several flags ({listed}); choose with --flag, or add --all-flags")
