"""What second readings know of a test, and the answers that depend on how the test is run."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.metrics.intervals import ControlAndCandidate
from contracts.releases.commands import command
from contracts.releases.offline_times import with_offline_times
from contracts.times import format_time, to_microseconds
from readout.decide.question import Question
from readout.format import to_second
from readout.observed import CandidateStats, ObservedRelease


@dataclass(frozen=True)
class ComparisonContext:
    """The comparison of one candidate with control, in a running test, under a release plan, or in an import."""

    contract: Contract
    observed: ObservedRelease
    names: ControlAndCandidate[str]

    @property
    def stats(self) -> CandidateStats:
        return self.observed.candidates[self.names.candidate]

    def is_acknowledged(self, question: Question) -> bool:
        """Return whether a person has confirmed the stated rule for all that a question is about."""
        confirmed = {subject for answer in self.observed.acknowledged for subject in answer.subjects}
        return bool(question.subjects) and confirmed.issuperset(question.subject_digests)

    def leave_out(self, times: Iterable[tuple[datetime, datetime]]) -> str:
        """Return the answer that takes these times out of the test."""
        spans = [(to_microseconds(since), to_microseconds(until)) for since, until in times]
        if not self.observed.plan:
            return self.declare_states(spans)
        entries = ", ".join(f"{{from: {_write_time(since)}, until: {_write_time(until)}}}" for since, until in spans)
        return f"add {entries} to the list experiment.release.offline"

    def declare_states(self, offline: Sequence[tuple[Instant, Instant]] = ()) -> str:
        """Return the answer that writes the test's `states`. Without any so far, it began with its first unit."""
        first_entry = to_microseconds(to_second(self.observed.first_entry or self.observed.as_of))
        states = with_offline_times(self.contract.states or [("ab", first_entry)], offline)
        entries = ", ".join(f"{{state: {state}, from: {_write_time(since)}}}" for state, since in states)
        return f"set states: [{entries}] in the experiment"

    def start_over(self, fix: str) -> str:
        """Return the answer that makes a fix in the service or the file, and then drops the events from before it."""
        if self.observed.imported:
            return f"{fix}, and import the corrected file with --replace"
        if self.observed.plan:
            stop, advance = (command(step, self.observed.flag_key) for step in ("stop", "advance"))
            return f"{fix}, and start over with {stop} and, once that has taken effect, {advance}"
        return f"{fix}, and let the state ab begin after that fix"


def _write_time(time: Instant) -> str:
    return format_time(time, "microseconds").replace(".000000Z", "Z")
