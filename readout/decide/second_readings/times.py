"""Second readings that leave out a time. Their questions name the times of all candidates, which one answer covers."""

from collections.abc import Sequence
from datetime import datetime

from readout.decide.question import Question
from readout.decide.second_readings.reading import SecondReading
from readout.format import moment, shortlist

_Spans = Sequence[tuple[datetime, datetime]]


class WithoutUndeclaredSplits(SecondReading):
    """Leaves out the short periods whose split matches no declared allocation."""

    cause = "undeclared_split"
    precedes_final_analysis = True

    @property
    def question(self) -> Question:
        periods = (period for stats in self.context.observed.candidates.values() for period in stats.periods)
        spans = sorted({(period.from_, period.until) for period in periods if period.is_declared is False})
        return Question(
            "Was that split intended?",
            yes="",
            no=self.context.leave_out(spans),
            condition="without the periods of an undeclared split",
            seen=f"The split matches no declared allocation from {_list_times(spans)} UTC.",
            subjects=_name_days("split", spans),
        )


class WithoutOutages(SecondReading):
    """Leaves out the times in which one variation failed far more calls than usual."""

    cause = "outage"

    @property
    def question(self) -> Question:
        spans = sorted({span for stats in self.context.observed.candidates.values() for span in stats.outages})
        return Question(
            "Should that time be left out?",
            yes=self.context.leave_out(spans),
            condition="without the outages",
            seen=f"One variation had an outage from {_list_times(spans)} UTC.",
            rule="failures",
            subjects=_name_days("outage", spans),
        )


def _list_times(spans: _Spans) -> str:
    return shortlist([f"{moment(since)} to {moment(until)}" for since, until in spans])


def _name_days(kind: str, spans: _Spans) -> tuple[str, ...]:
    """Name each span by the day of its start, since further data may move its limits by minutes."""
    return tuple(dict.fromkeys(f"{kind} on {since:%Y-%m-%d}" for since, _ in spans))
