"""The small files of the lake that a readout needs besides the tables."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from contracts.releases.history import newest_records
from contracts.releases.steps import Step
from signals.signal import Signal
from signals.store import IssueReview, SignalStore
from sinks.committing.contract_store import ContractRelease, ContractStore, releases_of
from sinks.imports import ImportFindings, import_findings
from sinks.relay_losses import RelayLosses, read_relay_losses
from sinks.storage import Storage


@dataclass(frozen=True, slots=True)
class FlagMetadata:
    """A flag's signals, the releases of its flag file, and what an import or the relay has recorded."""

    signals: Sequence[Signal]
    """Oldest first."""
    reviews: Mapping[str, IssueReview]
    releases: Sequence[ContractRelease]
    steps: Sequence[Step]
    """The steps of its release plans that have changed the flag."""
    imported: ImportFindings | None
    relay: RelayLosses | None

    @classmethod
    def read(cls, storage: Storage, flag_key: str) -> Self:
        store = SignalStore(storage)
        return cls(
            signals=store.all(flag_key),
            reviews=store.reviews(flag_key),
            releases=releases_of(storage, flag_key),
            steps=[step for step in newest_records(ContractStore(storage).steps.read(flag_key)) if step.is_taken],
            imported=import_findings(storage, flag_key),
            relay=read_relay_losses(storage),
        )
