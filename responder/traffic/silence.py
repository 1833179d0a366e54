"""Finds out whether the exposures of a variation that the flag serves have stopped. Pure."""

import math
from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Final

from contracts.durations import DAY, HOUR, MINUTE, Instant
from contracts.times import MAX_TIME
from readout.decide.release.excess import UnitExposure
from responder.traffic.topics import SeenExposure
from sinks.responder_presence import ShareSource, WatchedVariation

MIN_SILENCE: Final = 3 * MINUTE
"""A deploy or slower answers may cause a shorter gap."""

_UPTAKE_TIME: Final = 6 * MINUTE
"""Services may cache a flag for five minutes, so a larger share is a guess for that long, and one more minute."""

_MAX_CHANCE: Final = 1 / 5_000_000
_MAX_WITNESSES: Final = 20_000  # enough for a share of 0.1%

_SAMPLE_SIZES: Final = (60, 250, 1_000)
"""The share in past traffic is that of this many latest units, whichever proves most: the share may just have grown."""

_MOVED_UNITS: Final = 3
"""If this many of a variation's last users come back with another variation, somebody has changed the split."""

_STEADY_UNITS: Final = 25
_STEADY_TIME: Final = 4 * MINUTE
"""Traffic is steady if its last 25 units came within four minutes. Traffic that fades in the evening is not."""

_MISSED_WITNESSES: Final = 7
"""If this many units of other variations should have come and none has, all traffic has ended."""

_STOP_MEMORY: Final = 15 * DAY
_BURST_STOPS: Final = 3
"""Traffic that has stopped at once this many times comes in bursts. A daily closing time counts once.

Stops within an hour count once too, if an hour of steady traffic preceded them. They may have been one
outage that came and went.
"""


class SilenceTest:
    """Follows one variation. A silence must last three minutes, and needs one of two kinds of evidence.

    Units of the other variations are *witnesses* that users still come. At a share of 5%, the chance that 300 units
    in a row get another variation is one in five million. A unit counts once, however many requests it makes.
    Witnesses who were there just before prove more: if 100 of 117 other users come back, so should some of its 13.

    A candidate with most users has too few witnesses. It is silent if its traffic was steady, and has stopped at once.
    That is also how a batch job ends, so such stops are remembered, and raise no alarm once they are usual.

    Past traffic cannot tell a hang from a changed split, or from a customer who has gone home. So a silence is only a
    guess unless the flag service or a plan says that the variation is served.
    """

    def __init__(self, state: WatchedVariation) -> None:
        self.state = state
        self._is_exact = state.source != "traffic"
        self._latest: dict[str | None, SeenExposure] = {}  # by unit, the newest last
        self._witnesses: dict[str, int] = {}  # by unit, when its first request in the silence began
        self._recent: dict[str, SeenExposure] = {}  # by unit, of all variations; see `_note_recent`

    def expect(self, share: float, source: ShareSource, now: Instant, *, is_exact: bool = True) -> None:
        """Note the variation's share. Earlier witnesses say nothing about a larger share.

        A share is not exact if a targeting rule may take users away. Past traffic then shows how many are left.
        """
        state = self.state
        if state.is_guess and (share, source) != (state.share, state.source):
            self._restart(now)  # a warning about the former split must not become a page
        if share == 0:
            self._forget(now)
        elif share > state.share and not state.noticed_at:
            self._restart(now)
            state.former_shares = (*self._cached_shares(now), (now, state.share))
        if share < state.share:
            state.sample = (0, 0)
            self._recent.clear()
        state.share = share
        state.source = source
        self._is_exact = is_exact and source != "traffic"

    def add(self, exposures: Sequence[SeenExposure], served: Collection[str], units: Sequence[UnitExposure]) -> None:
        """Take the flag's new exposures. `served` are its variations with users, and `units` its latest units.

        A rejected exposure reaches no rule, so it does not end a silence. It is a witness instead.
        """
        state = self.state
        own = [exposure for exposure in exposures if exposure.variation == state.variation]
        if accepted := [
            exposure for exposure in own if not exposure.is_rejected and exposure.arrived_at > state.ended_at
        ]:
            self._add_own(accepted, units)

        others = [exposure for exposure in exposures if exposure.variation in served and not exposure.is_rejected]
        self._note_recent(others)
        for exposure in (*others, *own):
            if exposure.began_at <= state.since:
                continue
            state.is_rejected |= exposure.is_rejected
            if exposure.unit_id and len(self._witnesses) < _MAX_WITNESSES:
                self._witnesses.setdefault(exposure.unit_id, exposure.began_at)

    def judge(self, now: Instant, *, is_candidate: bool) -> None:
        """Note whether the variation is silent. A silence that only the past traffic shows ends after a day."""
        state = self.state
        # An exposure is published when its request ends, so the newest requests cannot have one yet.
        due_through = now - median_low([exposure.duration for exposure in self._latest.values()] or [0])
        if due_through - state.since < MIN_SILENCE:
            return

        if not self._is_exact and not state.is_rejected and self._count_moved() >= _MOVED_UNITS:
            self._forget(now)
            return

        least_share = min([state.share, *(share for _, share in self._cached_shares(now))])
        is_witnessed = state.has_witnesses or self._is_witnessed(least_share, due_through)
        has_stopped = is_witnessed or (is_candidate and self._is_unusual_stop(due_through))
        if has_stopped or self._is_witnessed(state.share, due_through):
            state.noticed_at = state.noticed_at or now
        if not state.noticed_at:
            return

        may_be_cached = least_share == 0 or (least_share < state.share and not has_stopped)
        state.is_guess = state.source == "traffic" or may_be_cached
        state.has_witnesses = is_witnessed and not state.is_guess
        if not state.has_witnesses and now - state.since > DAY:
            self._remember_stop()
            self._forget(now)

    def _cached_shares(self, now: Instant) -> list[tuple[int, float]]:
        """Return the `former_shares` that services may still serve."""
        return [(until, share) for until, share in self.state.former_shares if now - until < _UPTAKE_TIME]

    def _add_own(self, exposures: Sequence[SeenExposure], units: Sequence[UnitExposure]) -> None:
        state = self.state
        newest = sorted(exposures, key=lambda exposure: exposure.arrived_at)
        if newest[-1].arrived_at - state.since >= MIN_SILENCE:
            self._remember_stop()
            state.resumed_at = newest[-1].arrived_at
        if newest[-1].arrived_at > state.since:
            self._restart(newest[-1].arrived_at)

        for exposure in newest:
            self._latest.pop(exposure.unit_id, None)
            self._latest[exposure.unit_id] = exposure
        self._latest = dict([*self._latest.items()][-_STEADY_UNITS:])
        if len(self._latest) == _STEADY_UNITS:
            state.steady_since = next(iter(self._latest.values())).arrived_at

        variations = [unit.variation for unit in units if not unit.is_excluded]
        samples = [variations[-size:] for size in _SAMPLE_SIZES]
        counts = [(sample.count(state.variation), len(sample)) for sample in samples]
        state.sample = min(counts, key=lambda count: _chance_to_miss(*count, later=_SAMPLE_SIZES[1]))

    def _note_recent(self, exposures: Sequence[SeenExposure]) -> None:
        """Keep the units of the three minutes before the variation's last exposure."""
        since = self.state.since
        if earlier := {each.unit_id: each for each in exposures if each.unit_id and each.arrived_at <= since}:
            recent = [item for item in (self._recent | earlier).items() if item[1].arrived_at > since - MIN_SILENCE]
            self._recent = dict(recent[-_SAMPLE_SIZES[-1] :])

    def _count_moved(self) -> int:
        """Count the variation's last units that have come back with another variation."""
        return len(self._latest.keys() & self._witnesses.keys())

    def _is_witnessed(self, share: float, due_through: Instant) -> bool:
        times = [time for time in self._witnesses.values() if time <= due_through]
        if not times or due_through - min(times) < MIN_SILENCE:
            return False
        if self._chance_that_none_returns(due_through) < _MAX_CHANCE:
            return True
        if self._is_exact:
            return (1 - min(share, 0.99)) ** len(times) < _MAX_CHANCE
        return _chance_to_miss(*self.state.sample, later=len(times)) < _MAX_CHANCE

    def _chance_that_none_returns(self, due_through: Instant) -> float:
        """Return the chance that none of the recent units that came back is the variation's own."""
        own = {unit for unit, exposure in self._recent.items() if exposure.variation == self.state.variation}
        returned = {unit for unit in self._recent if self._witnesses.get(unit, MAX_TIME) <= due_through}
        if self.state.is_rejected:
            returned -= own
        elif own & returned:
            return 1
        return _chance_to_miss(len(own), len(self._recent) - len(returned), later=len(returned))

    def _is_unusual_stop(self, due_through: Instant) -> bool:
        """Return whether most users had the variation, and it does not stop often or at this time of day."""
        state = self.state
        if not (self._has_most_users and self._was_steady):
            return False
        if not self._witnesses and self._expected_witnesses(due_through) >= _MISSED_WITNESSES and not state.noticed_at:
            return False

        stops = [stop for stop in state.stops if state.since - stop < _STOP_MEMORY]
        is_closing_time = any(_recurs_daily(stop, state.since) for stop in stops)
        was_short_run = state.since - state.resumed_at < HOUR
        comes_in_bursts = len(stops if was_short_run else _last_of_each_hour(stops)) >= _BURST_STOPS
        return not is_closing_time and not comes_in_bursts

    def _expected_witnesses(self, due_through: Instant) -> float:
        """Return how many units of other variations should have come in the silence, at the rate before it."""
        if self._is_exact and self.state.share == 1:  # it may have got their users only just now
            return 0
        others = sum(exposure.variation != self.state.variation for exposure in self._recent.values())
        return others * (due_through - self.state.since) / MIN_SILENCE

    @property
    def _has_most_users(self) -> bool:
        if self._is_exact:
            return 2 * self.state.share > 1
        own, total = self.state.sample
        return own > total / 2 + 2 * math.sqrt(total)  # four standard deviations above an even split

    @property
    def _was_steady(self) -> bool:
        return self.state.since - self.state.steady_since <= _STEADY_TIME

    def _remember_stop(self) -> None:
        state = self.state
        if self._was_steady and not state.has_witnesses:
            repeated = next((stop for stop in state.stops if _recurs_daily(stop, state.since)), None)
            stops = sorted({*state.stops, state.since} - {repeated})
            state.stops = tuple(sorted({*_last_of_each_hour(stops), *stops[-_BURST_STOPS:]}))

    def _restart(self, time: Instant) -> None:
        state = self.state
        state.since = time
        state.noticed_at = 0
        state.has_witnesses = state.is_rejected = state.is_guess = False
        self._witnesses.clear()

    def _forget(self, now: Instant) -> None:
        self._restart(now)
        self._latest.clear()
        self._recent.clear()
        self.state.ended_at = now
        self.state.steady_since = 0
        self.state.sample = (0, 0)


def _chance_to_miss(own: int, total: int, *, later: int) -> float:
    """Return the chance that a variation has `own` of `total` units, and none of `later` further units like them."""
    return math.comb(total, own) / math.comb(total + later, own)


def _last_of_each_hour(times: Sequence[int]) -> Collection[int]:
    """Return one time for each hour of the day that has any."""
    return {time % DAY // HOUR: time for time in times}.values()


def _recurs_daily(earlier: int, later: int) -> bool:
    """Return whether two times are whole days apart, give or take an hour."""
    days = round((later - earlier) / DAY)
    return days > 0 and abs(later - earlier - days * DAY) < HOUR
