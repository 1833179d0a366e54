"""What a pause, in which the experiment is `offline`, does to a comparison: it may shorten windows, and move units."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.durations import DAY, Duration, Instant
from contracts.flags import Contract
from sinks.formats.arrays import Integers
from sinks.sql_text import literal
from unit_metrics.experiments.silences import find_silences
from unit_metrics.experiments.traffic import SLOT, TrafficCounts
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.reader import SnapshotReader

_TOLERATED_MOVES: Final = 0.05
"""The share of returning units that may change their variation across a pause, beyond the share on ordinary days."""

_STANDARD_ERRORS: Final = 3

_RETURNS: Final = """
    WITH visits AS (
        -- A row is a unit's day within one stretch between pauses.
        SELECT unit_id, {stretch} AS stretch, epoch_us(event_time) // {day} AS day,
            arg_max(variation, event_time) = {control} AS has_control
        FROM source.records
        WHERE flag_key = {flag_key} AND kind = 'exposure' AND stretch IS NOT NULL
        GROUP BY ALL
    ), returns AS (
        -- A row is a visit with the unit's previous visit. `pause` is 0 unless a pause lies between them.
        SELECT has_control, lag(has_control) OVER earlier AS had_control,
            if(stretch = lag(stretch) OVER earlier, 0, stretch) AS pause
        FROM visits
        WINDOW earlier AS (PARTITION BY unit_id ORDER BY stretch, day)
    )
    SELECT pause, had_control::INT, count(*), count(*) FILTER (has_control != had_control)
    FROM returns
    WHERE had_control IS NOT NULL
    GROUP BY ALL
"""


def find_reassignment(
    reader: SnapshotReader, contract: Contract, traffic: TrafficCounts, stretches: Sequence[TimeSpan]
) -> Instant:
    """Return the end of the last pause after which the flag service has assigned units anew; 0 if there is none.

    `stretches` are the times between the pauses. Units must have moved in both directions: a service that is slow to
    follow the flag, or a larger share, moves units in only one direction. A rollback moves them too, so visits count
    only while the traffic is split.
    """
    if contract.control is None or not stretches[1:]:
        return 0
    left_out = [("NULL", span) for span in _find_unsplit_times(traffic, contract.control)]
    cases = (
        f"WHEN epoch_us(event_time) BETWEEN {span.since} AND {span.until - 1} THEN {stretch}"
        for stretch, span in [*left_out, *enumerate(stretches)]
    )
    query = _RETURNS.format(
        stretch=f"CASE {' '.join(cases)} END",
        day=DAY,
        control=literal(contract.control),
        flag_key=literal(contract.flag_key),
    )
    returns, moves = np.zeros((2, len(stretches), 2))  # by pause, and by the variation before
    for pause, had_control, return_count, move_count in reader.query(query):
        returns[pause, had_control] += return_count
        moves[pause, had_control] += move_count

    fewest_returns = returns.min(axis=1)
    fewest_moves = moves.min(axis=1)
    usual_share = fewest_moves[0] / max(fewest_returns[0], 1)
    tolerated = (usual_share + _TOLERATED_MOVES) * fewest_returns
    chance = _STANDARD_ERRORS * np.sqrt(tolerated + 1)  # three moves prove nothing, however few are expected
    reassigned = np.flatnonzero(fewest_moves > tolerated + chance)
    return stretches[int(reassigned[-1])].since if len(reassigned) else 0


def _find_unsplit_times(traffic: TrafficCounts, control: str) -> Iterator[TimeSpan]:
    """Yield the times in which control has all calls, or none."""
    is_control = traffic.is_variation(control)
    sides = traffic.by_slot(is_control), traffic.by_slot(~is_control)
    slot_times = traffic.slot_times
    for calls in sides:
        for run in find_silences(np.add(*sides), calls):
            yield TimeSpan(int(slot_times[run.start]), int(slot_times[run.stop - 1]) + SLOT)


@dataclass(frozen=True, slots=True)
class PausedWindows:
    """How much of a metric's windows lies in pauses.

    Time is measured in the flag's calls, so that a working day counts for more than a night.
    """

    pauses: Sequence[TimeSpan]
    traffic: tuple[Integers, Integers]
    """Ascending times, and the number of calls up to each time."""
    grows: bool
    """Whether the metric grows with each request, like a sum. Then a heavy user has more of the difference."""

    def sum_shares(self, entries: Integers, lengths: Integers | Duration, requests: Integers) -> tuple[float, float]:
        """Return the weighted sum of the paused shares of these units' windows, and the sum of the weights."""
        ends = entries + lengths
        paused_calls = np.zeros(len(entries))
        for pause in self.pauses:
            paused_calls += self._count_calls(pause.since, ends.clip(*pause)) * (entries < pause.since)
        shares = paused_calls / np.maximum(self._count_calls(entries, ends), 1)

        # A unit's weight is its requests without the pause, but at most twice the observed requests.
        weights = requests / np.maximum(1 - shares, 0.5) if self.grows else np.ones(len(entries))
        return float(shares @ weights), float(weights.sum())

    def _count_calls(self, since: Integers | Instant, until: Integers) -> Floats:
        return np.asarray(np.interp(until, *self.traffic) - np.interp(since, *self.traffic))
