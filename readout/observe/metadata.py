"""The small files of the lake that a readout needs besides the tables."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from contracts.releases.step_log import newest_records
from contracts.releases.steps import Step
from signals.answers import QuestionAnswer, read_answers
from signals.signal import Signal
from signals.store import IssueReview, SignalStore
from sinks.committing.contract_store import ContractRelease, ContractStore, releases_of
from sinks.imports import ImportFindings, import_findings, read_imports
from sinks.relay_losses import RelayLosses, read_relay_losses
from sinks.storage import Storage


@dataclass(frozen=True, slots=True)
class FlagMetadata:
    """A flag's signals, the releases of its flag file, and what an import or the relay has recorded."""

    signals: Sequence[Signal]
    """Oldest first."""
    reviews: Mapping[str, IssueReview]
    answers: Sequence[QuestionAnswer]
    releases: Sequence[ContractRelease]
    steps: Sequence[Step]
    """The steps of its release plans that have changed the flag."""
    imported: ImportFindings | None
    relay: RelayLosses | None

    @classmethod
    def read(cls, storage: Storage, flag_key: str) -> FlagMetadata:
        return MetadataReader(storage, flag_key).of_flag(flag_key)


class MetadataReader:
    """Reads the files that flags share only once. With `only_flag`, it reads no signal or release of another flag."""

    def __init__(self, storage: Storage, only_flag: str | None = None) -> None:
        signals = SignalStore(storage)
        contracts = ContractStore(storage)
        self._steps = contracts.steps
        self._imports = read_imports(storage)
        self._relay = read_relay_losses(storage)
        self._reviews = signals.reviews(only_flag)
        self._read_answers = partial(read_answers, storage, signals.listed_files)

        self._signals = defaultdict[str, list[Signal]](list)
        for signal in signals.all(only_flag):
            self._signals[signal.flag_key].append(signal)
        self._releases = defaultdict[str, list[ContractRelease]](list)
        for release in releases_of(storage, only_flag) if only_flag else contracts.releases():
            self._releases[release.flag_key].append(release)

    def of_flag(self, flag_key: str) -> FlagMetadata:
        signals = self._signals[flag_key]
        return FlagMetadata(
            signals=signals,
            reviews={signal.id: self._reviews[signal.id] for signal in signals if signal.id in self._reviews},
            answers=self._read_answers(flag_key),
            releases=self._releases[flag_key],
            steps=[step for step in newest_records(self._steps.read(flag_key)) if step.is_taken],
            imported=import_findings(self._imports, flag_key),
            relay=self._relay,
        )
