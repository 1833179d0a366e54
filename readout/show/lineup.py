"""What each variation runs and how much traffic it gets, on the terminal and at the top of the page."""

from typing import NamedTuple

from contracts.text.formatting import count_of, share
from readout.format import clock_time, unit_name
from readout.result import BaseReadout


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


def _observed_shares(readout: BaseReadout) -> tuple[dict[str, float], str]:
    """Return each variation's share of the traffic, and the name of what was counted, such as `users`.

    The requests of "Right now" are counted, or all units if the last hour had no requests.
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

    total = sum(counts.values())
    shares = {name: count / total for name, count in counts.items() if total}
    return shares, total_name
