"""What each responder records about itself in the lake, so that readers can tell whether signals are acted on."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final, Literal

import msgspec

from contracts.durations import Instant
from sinks.folders import Folder
from sinks.storage import Storage

MAX_SILENCE: Final = timedelta(minutes=3)
"""A responder records its presence once a minute. After this time without that, it counts as stopped."""

ResponderMode = Literal["rolls_back", "cannot_roll_back", "notifies"]
"""What a responder does about a flag's severe signal. `cannot_roll_back` means that its access check has failed."""

ShareSource = Literal["service", "plan", "traffic"]
"""How a responder knows a variation's share: from the flag service, from a plan's last step, or from past exposures."""


class WatchedVariation(msgspec.Struct):
    """Whether the exposures of a variation arrive. A restarted responder continues from it."""

    flag_key: str
    variation: str
    share: float
    source: ShareSource
    since: Instant
    """When its last exposure arrived, or its share grew."""
    noticed_at: Instant = 0
    """When it was found silent; 0 while it is not."""
    has_witnesses: bool = False
    """Whether the units that came meanwhile prove the silence, which may then cause a rollback."""
    is_rejected: bool = False
    """Whether exposures since then were dead letters."""
    sample: tuple[int, int] = (0, 0)
    """Its units among the flag's latest units, and the number of these, at its last exposure."""
    steady_since: Instant = 0
    """When its latest 25 units began to arrive."""
    stops: tuple[int, ...] = ()
    """The last times when its steady traffic has stopped at once. A stop that recurs daily is listed once."""
    ended_at: Instant = 0
    """When it was last known to have no users. Earlier exposures say nothing about its share."""
    resumed_at: Instant = 0
    """When the last gap in its exposures ended."""
    former_shares: tuple[tuple[int, float], ...] = ()
    """The last times when its share grew, each with the share until then."""
    is_guess: bool = False
    """Whether a silence only warns, because it is not known that services give the variation to anybody."""


class ResponderPresence(msgspec.Struct, frozen=True):
    """The last sign of life of a responder."""

    seen_at: datetime
    """When it had last read and handled all signals."""
    mode: ResponderMode
    access: Mapping[str, bool] = {}
    """By flag: whether the last check of the access to the flag service has passed."""
    sets_splits: bool = False
    """Whether the responder takes the steps of release plans in the flag service."""
    variations: Sequence[WatchedVariation] = ()
    project: str = ""
    """Its default project in the flag service."""

    def is_running(self, now: datetime) -> bool:
        return now - self.seen_at <= MAX_SILENCE

    def mode_for(self, flag_key: str) -> ResponderMode:
        lacks_access = self.mode == "rolls_back" and self.access.get(flag_key) is False
        return "cannot_roll_back" if lacks_access else self.mode


def running_responders(presences: Iterable[ResponderPresence], now: datetime) -> list[ResponderPresence]:
    """Return the responders that have recorded their presence in the last three minutes."""
    return [presence for presence in presences if presence.is_running(now)]


def leading_presence(presences: Iterable[ResponderPresence]) -> ResponderPresence | None:
    """Return the presence that counts. A responder that only notifies does not replace one that has changed flags."""
    return max(presences, key=lambda presence: presence.mode == "rolls_back", default=None)


def write_presence(storage: Storage, presence: ResponderPresence) -> None:
    """Write the responder's presence. Each mode has its own file, so a dry run cannot hide a real responder."""
    storage.replace(f"{Folder.RESPONDERS}/{presence.mode}.json", msgspec.json.encode(presence))


def read_presences(storage: Storage) -> list[ResponderPresence]:
    presences = []
    for name in storage.list(Folder.RESPONDERS):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            presences.append(msgspec.json.decode(storage.read(name), type=ResponderPresence))
    return presences


def retire_responders(storage: Storage) -> None:
    """Delete all presences, so that no responder is expected. A running responder writes its presence again."""
    storage.delete(*storage.list(Folder.RESPONDERS))
