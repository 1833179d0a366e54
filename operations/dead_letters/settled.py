"""Tells which dead letters need nobody any more."""

from functools import cached_property

from contracts.dead_letters import DeadLetter
from contracts.wire.positions import PositionSet
from operations.forget.records import ForgottenRecords, record_of
from sinks.committing.lineage import newest_manifests
from sinks.replay_ledger import settled_positions
from sinks.storage import open_storage


class SettledLetters:
    """The letters that were replayed, dismissed, waived or forgotten, and the outcomes whose exposure has arrived."""

    def __init__(self, lake: str) -> None:
        self._lake = lake
        self._storage = open_storage(lake)
        self._forgotten = ForgottenRecords(self._storage)

    def __contains__(self, letter: DeadLetter) -> bool:
        return letter.position in self._in_ledger or self.has_exposure(letter) or self._is_forgotten(letter)

    def _is_forgotten(self, letter: DeadLetter) -> bool:
        return not letter.is_from_lake and self._forgotten.owns(record_of(letter))

    def has_exposure(self, letter: DeadLetter) -> bool:
        """Return whether the letter lacked an exposure, which the lake has by now."""
        return letter.reason == "no_exposure" and letter.position in self._with_exposure

    @cached_property
    def _in_ledger(self) -> PositionSet:
        return settled_positions(self._storage)

    @cached_property
    def _with_exposure(self) -> PositionSet:
        from readout.observe.data_quality.orphans import letters_with_exposure  # noqa: PLC0415 - loads DuckDB, which few runs need

        if not newest_manifests(self._storage):  # this machine may have no lake
            return PositionSet()
        return letters_with_exposure(self._lake)
