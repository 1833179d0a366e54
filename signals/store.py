"""Stores rollback signals in the lake, and tracks which have ended and which were published.

The signals of a scope are numbered, and each number is a file that is created once. So a signal is raised once, even if
workers die or find the same harm at the same time. The end of a signal is a second file. An empty marker file beside
each of the two says that it was published; a file without a marker is published again.

A severe issue blocks its release even after its signal has ended, until someone acknowledges it. The worker that ends
the signal writes a `.held` marker. Versions before 0.2.0 wrote no marker, so their signals need no acknowledgement.

A worker must stop harm even if the lake denies these files. So it holds a signal that it cannot save in memory, where
the signal counts like any other, and saves it later.
"""

import hashlib
import json
import re
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from pydantic import BaseModel, ValidationError

from contracts.durations import DAY, MINUTE, Instant
from contracts.errors import DamagedFile, EvidenceError
from signals.incidents import Incident, incidents_of, signals_by_id, with_incident_id
from signals.signal import Signal, SignalScope, Time
from sinks.confirmed_time import MAX_CLOCK_ERROR
from sinks.folders import Folder
from sinks.formats.flag_tags import flag_tag
from sinks.storage import Storage

QUIET_PERIOD: Final = 30 * MINUTE
"""Reports of a severe issue that are less than this apart belong to one signal, in µs."""

_EVALUATED: Final = f"{Folder.SIGNALS}/judged"
_SENT: Final = ".sent"
_SUFFIX: Final = ".json"
_ENDED: Final = ".ended"
_HELD: Final = ".held"
_ACKNOWLEDGED: Final = ".acknowledged"

_TAGGED: Final = re.compile(rf"{Folder.SIGNALS}/([0-9a-f]+)_")
"""Since 0.2.0, file names begin with the tag of their flag, so that a reader can skip the files of other flags."""

_LEGACY_DURATION: Final = DAY
"""The assumed duration of a signal whose file is named by its ID. Earlier versions wrote these daily, with no end."""


class Acknowledgement(BaseModel, frozen=True):
    """A person's statement that a severe issue no longer blocks its release, or that a change is intended."""

    time: Time
    why: str
    by: str


class IssueReview(NamedTuple):
    """A signal that a person can acknowledge."""

    signal: Signal
    acknowledgement: Acknowledgement | None
    """None until someone acknowledges the issue."""


class SignalStore:
    """Keeps the signals of a lake. Any number of workers and readers may use it at the same time."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._files: dict[str, Signal] = {}
        """Cached signals, by file name without `.json`. The end of a signal has its own entry, with `.ended`."""
        self._versions: dict[str, str] = {}
        self._unsaved: dict[str, Signal] = {}
        """The last state of each signal that is only in memory, by ID, oldest first."""
        self._lock = threading.Lock()  # guards changes of `_unsaved`; never held during a request

    def all(self, flag_key: str | None = None) -> list[Signal]:
        """Return the signals of a flag, or of all flags, as they are now, oldest first. Raises DamagedFile."""
        signals = signals_by_id(self.incidents(flag_key)).values()
        return sorted(signals, key=lambda signal: (signal.time, signal.id))

    def incidents(self, flag_key: str | None = None) -> list[Incident]:
        """Return the incidents of a flag, or of all flags, oldest first. Raises DamagedFile."""
        self._read(self._list(flag_key))
        return incidents_of(signal for signal in self.known() if flag_key in {None, signal.flag_key})

    @property
    def listed_files(self) -> Collection[str]:
        """The names of all files in the signals' folder, as of the last call of `all`."""
        return self._versions

    def with_incident_id(self, signal: Signal) -> Signal:
        """Return a signal with the ID of its incident among the known signals, without a request."""
        return with_incident_id(signal, self.known())

    def reviews(self, flag_key: str | None = None) -> dict[str, IssueReview]:
        """Return the severe issues and unusual routes that await an acknowledgement or have one, by ID, oldest first.

        An acknowledgement does not cover reports that came after it. Raises DamagedFile.
        """
        issues = [signal for signal in self.all(flag_key) if signal.is_severe_issue or signal.unusual]
        names = set(self._list(flag_key)) if issues else set()
        reviews = {}
        for signal in issues:
            acknowledgement = self._acknowledgement(signal, names)
            if acknowledgement or signal.ended is None or self._name(signal) + _HELD in names:
                reviews[signal.id] = IssueReview(signal, acknowledgement)
        return reviews

    def accepted_changes(self, flag_key: str) -> list[tuple[Signal, Instant]]:
        """Return a flag's acknowledged signals about unusual routes, each with that time. Call `all` first."""
        accepted = []
        for name in self._versions:
            if name.endswith(_ACKNOWLEDGED):
                signal_name, _, time = name.removesuffix(_ACKNOWLEDGED).rpartition(".")
                signal = self._files.get(signal_name)
                if signal and signal.unusual and signal.flag_key == flag_key:
                    accepted.append((signal, int(time)))
        return accepted

    def acknowledge(self, signal: Signal, acknowledgement: Acknowledgement) -> None:
        """Record the acknowledgement of a signal that `reviews` has returned, durably."""
        name = f"{self._name(signal)}.{acknowledgement.time:016d}{_ACKNOWLEDGED}"
        self._storage.create_once(name, acknowledgement.model_dump_json().encode())

    def newest(self, flag_key: str, rule: str) -> dict[SignalScope, Signal]:
        """Return the open signal, or else the last ended signal, of each scope of a rule.

        Call `all` first to refresh.
        """
        signals = [signal for signal in self.known() if (signal.flag_key, signal.rule) == (flag_key, rule)]
        signals.sort(key=lambda signal: (signal.ended is None, signal.ended or signal.time))
        return {signal.scope: signal for signal in signals}

    def add(self, signal: Signal) -> bool:
        """Store a new signal, unless a known signal covers the same harm. Return whether this call stored it."""
        while True:
            # Choose the name before the check, so that two racing threads collide on the same file.
            name = self._next_name(signal.scope)
            if _covers(self._saved(), signal):
                return False
            signal = self.with_incident_id(signal)
            if self._storage.create_once(name + _SUFFIX, signal.to_bytes()):
                self._files[name] = signal
                if signal.is_severe_issue and signal.ended is not None:
                    self._storage.create_once(name + _HELD, b"")
                return True
            self._read([name + _SUFFIX])  # another worker created this file first

    def end(self, signal: Signal) -> bool:
        """Store the end of a signal. Return False if the signal is unknown, or its end was already stored."""
        if not self._is_saved(signal):
            return False
        signal = self.with_incident_id(signal)
        name = self._name(signal) + _ENDED
        if signal.is_severe_issue and name not in self._files:
            self._storage.create_once(self._name(signal) + _HELD, b"")
        is_new = self._storage.create_once(name, signal.to_bytes())
        if is_new:
            self._files[name] = signal
        else:
            self._read([name])
        return is_new

    def record(self, signal: Signal) -> bool:
        """Store a new signal or its end, in memory if the lake fails. Return False if it was already stored.

        A new signal that has already ended is one file and one message, so that nobody sees it open and acts on it.
        """
        follows_unsaved = any(unsaved.scope == signal.scope for unsaved in self.unsaved())
        if not follows_unsaved:
            with suppress(EvidenceError, FileNotFoundError):  # `save_unsaved` reports the error
                return self._save(signal)
        return self.keep_in_memory(signal)

    def keep_in_memory(self, signal: Signal) -> bool:
        """Keep a new signal or its end until `save_unsaved`, without a request. Return False if it is already known."""
        with self._lock:
            known = [*self.known()]
            open_ids = {other.id for other in known if other.ended is None}
            is_end = signal.ended is not None and signal.id in open_ids
            is_new = is_end or not _covers(known, signal)
            if is_new:
                self._unsaved[signal.id] = with_incident_id(signal, known)
            return is_new

    def unsaved(self) -> list[Signal]:
        """Return the signals whose last state is only in memory, oldest first."""
        return [*self._unsaved.copy().values()]

    def save_unsaved(self) -> Iterator[Signal]:
        """Save the signals that are only in memory. Yield those that another worker's signal replaces.

        Raises StorageUnavailable or DamagedFile; the remaining signals stay in memory.
        """
        for signal in self.unsaved():
            self._save(signal)
            saved_ends = {saved.id: saved.ended for saved in self._saved()}
            if signal.ended is not None and saved_ends.get(signal.id) != signal.ended:
                self.end(signal)  # `_save` may only now have found its start, which another worker has saved
            with self._lock:
                if self._unsaved.get(signal.id) is signal:  # else it has ended meanwhile
                    del self._unsaved[signal.id]
            if not self.has(signal):
                yield signal

    def unsent(self) -> list[Signal]:
        """Return the signals whose start or end is not marked as published, oldest first. Raises DamagedFile."""
        names = self._storage.list(Folder.SIGNALS)
        self._read(names)
        sent = {name.removesuffix(_SENT) for name in names if name.endswith(_SENT)}
        waiting = [signal for name, signal in self._files.copy().items() if name not in sent]
        return sorted(waiting, key=lambda signal: (signal.time, signal.id, signal.ended or 0))

    def mark_sent(self, signal: Signal) -> None:
        """Mark the signal, or its end, as published."""
        name = self._name(signal)
        is_end = signal.ended is not None and name + _ENDED in self._files
        self._storage.create_once(name + _ENDED * is_end + _SENT, b"")

    def evaluated_through(self) -> Instant | None:
        """Return the event time up to which the rules were evaluated; None if there is no record of it."""
        return _newest_mark(self._storage.list(_EVALUATED))

    def known_evaluated_through(self) -> Instant | None:
        """Like `evaluated_through`, as of the last call of `all`."""
        return _newest_mark(self._versions)

    def mark_evaluated(self, time: Instant) -> None:
        """Record that the rules were evaluated up to a time. That replaces a much later time of a wrong clock too."""
        name = f"{_EVALUATED}/{time:016d}"
        too_late = f"{_EVALUATED}/{time + MAX_CLOCK_ERROR:016d}"
        self._storage.create_once(name, b"")
        self._storage.delete(*(other for other in self._storage.list(_EVALUATED) if not name <= other <= too_late))

    def _list(self, flag_key: str | None) -> list[str]:
        """Return the names of the files that may be about a flag. Forget signals that a restore has removed."""
        known_versions = self._versions
        versions = self._versions = self._storage.versions(Folder.SIGNALS)
        for name, version in known_versions.items():
            if versions.get(name) != version:
                self._files.pop(name.removesuffix(_SUFFIX), None)

        names = sorted(versions)
        if flag_key is None:
            return names
        tag = flag_tag(flag_key)
        return [name for name in names if not (tagged := _TAGGED.match(name)) or tagged[1] == tag]

    def _acknowledgement(self, signal: Signal, names: Iterable[str]) -> Acknowledgement | None:
        prefix = f"{self._name(signal)}."
        latest = max((name for name in names if name.startswith(prefix) and name.endswith(_ACKNOWLEDGED)), default=None)
        if latest is None:
            return None
        try:
            acknowledgement = Acknowledgement.model_validate_json(self._storage.read(latest))
        except ValidationError as error:
            raise DamagedFile(f"{latest} was changed after it was written; delete it and acknowledge again") from error
        # A signal ends at most QUIET_PERIOD plus one minute after its last report.
        is_reported_again = signal.ended is not None and signal.ended - QUIET_PERIOD - MINUTE > acknowledgement.time
        return None if is_reported_again else acknowledgement

    def known(self) -> Iterator[Signal]:
        """Yield each signal that was read, written or kept in memory, in its last state."""
        unsaved = self._unsaved.copy()  # first, because another thread may save them meanwhile
        yield from (signal for signal in self._saved() if signal.id not in unsaved)
        yield from unsaved.values()

    def has(self, signal: Signal) -> bool:
        """Return whether a signal with this ID is known."""
        return any(known.id == signal.id for known in self.known())

    def covers(self, signal: Signal) -> bool:
        """Return whether a known signal already reports the same harm."""
        return _covers(self.known(), signal)

    def _save(self, signal: Signal) -> bool:
        is_end = signal.ended is not None and self._is_saved(signal)
        return self.end(signal) if is_end else self.add(signal)

    def _saved(self) -> Iterator[Signal]:
        files = dict(self._files)  # another thread may add to them
        for name, signal in files.items():
            if name + _ENDED not in files:
                is_daily = name.endswith(f"/{signal.id}")
                yield signal.model_copy(update={"ended": signal.time + _LEGACY_DURATION}) if is_daily else signal

    def _is_saved(self, signal: Signal) -> bool:
        return any(saved.id == signal.id for saved in self._saved())

    def _name(self, signal: Signal) -> str:
        return next(name for name, known in self._files.copy().items() if known.id == signal.id).removesuffix(_ENDED)

    def _next_name(self, scope: SignalScope) -> str:
        digest = hashlib.sha256(json.dumps(scope.key).encode()).hexdigest()[:16]
        prefix = f"{Folder.SIGNALS}/{flag_tag(scope.flag_key)}_{digest}-"
        names = [*self._files]  # another thread may add to them
        numbers = [int(name[len(prefix) :]) for name in names if name.startswith(prefix) and name[-1].isdigit()]
        return f"{prefix}{max(numbers, default=0) + 1:06d}"

    def _read(self, names: Iterable[str]) -> None:
        """Read the files that are not cached. Raises DamagedFile, but only after reading all intact files."""
        damaged = []
        for name in names:
            key = name.removesuffix(_SUFFIX)
            if not name.endswith((_SUFFIX, _ENDED)) or key in self._files:
                continue
            try:
                # Later versions may add fields.
                self._files[key] = Signal.model_validate_json(self._storage.read(name), extra="ignore")
            except ValidationError:
                damaged.append(name)
        if damaged:
            raise DamagedFile(f"{damaged[0]} was changed after it was written; delete it to raise its signal again")


def _covers(signals: Iterable[Signal], signal: Signal) -> bool:
    for known in signals:
        if known.scope != signal.scope or signal.time < known.time - QUIET_PERIOD:
            continue
        if known.ended is None or signal.time <= max(known.ended - QUIET_PERIOD, known.time):
            return True
    return False


def _newest_mark(names: Iterable[str]) -> int | None:
    return max((int(name.rpartition("/")[2]) for name in names if name.startswith(f"{_EVALUATED}/")), default=None)
