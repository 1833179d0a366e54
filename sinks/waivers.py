"""A person's statements that dead letters were published again, or do not matter.

Each `evidence dlq waive` adds one file, `replays/waivers/<n>.json`. It lists positions instead of a filter, so it
covers no record that is rejected later. The files are beside the ledger of replays, whose readers skip them.
"""

from typing import Final, NamedTuple

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile
from contracts.wire.positions import PositionBlock, PositionSet
from sinks.folders import Folder
from sinks.storage import Storage

_DIRECTORY: Final = f"{Folder.REPLAYS}/waivers"


class Waiver(NamedTuple):
    """One command that has waived dead letters, or has undone that."""

    at: Instant
    why: str
    letters: PositionSet
    is_undo: bool = False


class _WaiverFile(msgspec.Struct, omit_defaults=True):
    at: Instant
    why: str
    """`evidence forget` erases IDs in fields of this name."""
    letters: list[PositionBlock]
    is_undo: bool = False


def write_waiver(storage: Storage, waiver: Waiver) -> None:
    """Add a waiver after all others."""
    content = msgspec.json.encode(_WaiverFile(waiver.at, waiver.why, waiver.letters.blocks(), waiver.is_undo))
    number = count_waivers(storage) + 1
    while not storage.create_once(f"{_DIRECTORY}/{number:09d}.json", content):
        number += 1


def read_waivers(storage: Storage) -> list[Waiver]:
    """Return all waivers and undos, oldest first. Raises DamagedFile."""
    return [_read(storage, name) for name in storage.list(_DIRECTORY)]


def waivers_in_force(storage: Storage) -> list[Waiver]:
    """Return the waivers, oldest first. Each has only the letters that no later command has undone or waived again."""
    waivers: list[Waiver] = []
    for waiver in read_waivers(storage):
        blocks = waiver.letters.blocks()
        for earlier in waivers:
            earlier.letters.remove_blocks(blocks)
        if not waiver.is_undo:
            waivers.append(waiver)
    return [waiver for waiver in waivers if waiver.letters]


def waived_positions(storage: Storage) -> PositionSet:
    """Return the letters of all waivers in force."""
    waived = PositionSet()
    for waiver in waivers_in_force(storage):
        waived.add_blocks(waiver.letters.blocks())
    return waived


def count_waivers(storage: Storage) -> int:
    """Return a number that grows with each waiver and each undo. It takes one listing."""
    return len(storage.list(_DIRECTORY))


def _read(storage: Storage, name: str) -> Waiver:
    try:
        file = msgspec.json.decode(storage.read(name), type=_WaiverFile)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise DamagedFile(f"{name} was changed after it was written; restore it from a backup of the lake") from None

    letters = PositionSet()
    letters.add_blocks(file.letters)
    return Waiver(file.at, file.why, letters, file.is_undo)
