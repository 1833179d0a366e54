"""What each variation runs and how much traffic it gets, on the terminal and at the top of the page."""

from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

from contracts.text.formatting import count_of, share
from readout.format import clock_time, day, join_names, moment, unit_name
from readout.result import BaseReadout, FullReadout, PeriodRow

_MAX_STAGES: Final = 4


class LineupEntry(NamedTuple):
    """A variation, such as `candidate`, `gpt-5`, `4.8% of users, 5% planned`."""

    name: str
    runs: str
    split: str


def entries(readout: BaseReadout) -> list[LineupEntry]:
    """Return each variation with its observed and its planned share."""
    shares, total_name = _observed_shares(readout)
    rows = []
    for row in readout.variations:
        observed = [f"{share(shares.get(row.name, 0))} of {total_name}"] if shares else []
        planned = [] if row.planned_share is None else [f"{share(row.planned_share)} planned"]
        rows.append(LineupEntry(row.name, row.runs, ", ".join([*observed, *planned])))
    return rows


def in_one_line(readout: BaseReadout) -> str:
    """Return the variations, as in `control (gpt-4.1) 95%, candidate (gpt-5) 5% of users`."""
    shares, total_name = _observed_shares(readout)
    names = {row.name: f"{row.name} ({row.runs})" if row.runs else row.name for row in readout.variations}
    if not shares:
        return ", ".join(names.values())
    return ", ".join(f"{title} {share(shares.get(name, 0))}" for name, title in names.items()) + f" of {total_name}"


def describe_ramp(readout: FullReadout) -> str:
    """Say how the split has changed among the compared units; empty if it has not."""
    ramps = []
    for candidate, periods in _compared_periods(readout).items():
        stages = [f"{_describe_share(readout, period)} from {_start_of(period, periods)}" for period in periods]
        if len(stages) > _MAX_STAGES:
            stages[1:-1] = [count_of(len(stages) - 2, "other split")]
        if len(stages) > 1:
            stages[0] = stages[0].replace(" from ", f" of new {unit_name(readout.unit)} from ")
            ramps.append(f"{candidate} got {join_names(stages)}")
    return f"The split has changed: {'; '.join(ramps)}. The table compares within each period." if ramps else ""


def _compared_periods(readout: BaseReadout) -> dict[str, list[PeriodRow]]:
    """Return each candidate's periods of constant split, without those in which it or control was switched off."""
    by_candidate: dict[str, list[PeriodRow]] = {}
    for period in readout.periods if isinstance(readout, FullReadout) else ():
        if period.weight:
            by_candidate.setdefault(period.variation, []).append(period)
    return by_candidate


def _describe_share(readout: FullReadout, period: PeriodRow) -> str:
    middle = period.from_ + (period.until - period.from_) / 2
    return share(_shares_at(readout, middle)[period.variation])


def _shares_at(readout: FullReadout, time: datetime) -> dict[str, float]:
    """Return each variation's share of the new units at a time. A period compares one candidate with control."""
    sizes = {readout.control: 1.0}
    for period in readout.periods:
        if period.from_ <= time <= period.until and period.control_units:
            sizes[period.variation] = period.units / period.control_units
    total = sum(sizes.values())
    return {name: sizes.get(name, 0) / total for name in readout.units}


def _start_of(period: PeriodRow, periods: Sequence[PeriodRow]) -> str:
    """Return a period's first day, with the time if another period begins on that day too."""
    shares_day = sum(other.from_.date() == period.from_.date() for other in periods) > 1
    return moment(period.from_) if shares_day else day(period.from_)


def _observed_shares(readout: BaseReadout) -> tuple[dict[str, float], str]:
    """Return each variation's share of the traffic, and the name of what was counted, such as `users`.

    The requests of "Right now" are counted. If the last hour had no requests, the units are. After a ramp, only those
    of the last period count: a split of 10% and then 50% has never been 30%.
    """
    last_hour = readout.right_now.variations if readout.right_now else {}
    counts = {name: summary.requests for name, summary in last_hour.items()}
    requests = count_of(sum(counts.values()), "request")
    since = readout.right_now.since if readout.right_now else None
    total_name = f"{requests} since {clock_time(since, readout.now)}" if since else f"the last hour's {requests}"
    total_name += f", as of {readout.now:%H:%M}"  # on a served page, "Right now" may be newer
    if not any(counts.values()):
        counts = dict(readout.units)
        total_name = unit_name(readout.unit)
        ramps = [periods for periods in _compared_periods(readout).values() if len(periods) > 1]
        if ramps and isinstance(readout, FullReadout):
            periods = max(ramps, key=lambda periods: periods[-1].from_)
            return _shares_at(readout, periods[-1].from_), f"new {total_name} from {_start_of(periods[-1], periods)}"

    total = sum(counts.values())
    shares = {name: count / total for name, count in counts.items() if total}
    return shares, total_name
