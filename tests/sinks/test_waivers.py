"""The lake says of each dead letter whether a person has replayed, waived or dismissed it."""

import pytest

from contracts.errors import DamagedFile
from contracts.wire.positions import PositionSet
from sinks.replay_ledger import ReplayLedger, read_letter_statuses, settled_positions
from sinks.storage import LocalStorage
from sinks.waivers import Waiver, count_waivers, waivers_in_force, write_waiver


def letters(*offsets):
    return PositionSet((1, "outcomes", 0, offset) for offset in offsets)


def offsets(positions):
    return sorted(offset for *_, offset in positions)


def test_a_letter_has_one_status(tmp_path):
    storage = LocalStorage(tmp_path)
    ledger = ReplayLedger(storage, "command")
    ledger.dismiss(letters(1, 2, 3), 0)
    write_waiver(storage, Waiver(0, "published again", letters(1, 2, 4)))
    ledger.note_sent_back(letters(1, 5), 0)

    statuses = {status: offsets(positions) for status, positions in read_letter_statuses(storage).items()}
    assert statuses == {"replayed": [1, 5], "waived": [2, 4], "dismissed": [3]}
    assert offsets(settled_positions(storage)) == [1, 2, 3, 4, 5]


def test_the_last_command_about_a_letter_holds(tmp_path):
    storage = LocalStorage(tmp_path)
    write_waiver(storage, Waiver(1, "first", letters(1, 2, 3)))
    write_waiver(storage, Waiver(2, "undone", letters(4)))
    write_waiver(storage, Waiver(3, "", letters(2, 3, 4), is_undo=True))
    write_waiver(storage, Waiver(4, "second", letters(3)))

    in_force = [(waiver.why, offsets(waiver.letters)) for waiver in waivers_in_force(storage)]
    assert in_force == [("first", [1]), ("second", [3])]
    assert count_waivers(storage) == 4


def test_the_ledger_of_replays_skips_waivers(tmp_path):
    storage = LocalStorage(tmp_path)
    write_waiver(storage, Waiver(1, "published again", letters(1)))
    ledger = ReplayLedger(storage)
    assert not ledger.read_sent()
    assert not ledger.entries


def test_a_damaged_waiver_is_named(tmp_path):
    storage = LocalStorage(tmp_path)
    storage.create_once("replays/waivers/000000001.json", b"{")
    with pytest.raises(DamagedFile, match=r"waivers/000000001\.json was changed"):
        read_letter_statuses(storage)
