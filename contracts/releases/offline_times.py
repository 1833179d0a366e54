"""Takes times out of an A/B test, by turning them into the state `offline`."""

from collections.abc import Sequence

from contracts.durations import Instant
from contracts.flag_files.fields import State

StateStart = tuple[State, Instant]


def with_offline_times(states: Sequence[StateStart], spans: Sequence[tuple[Instant, Instant]]) -> list[StateStart]:
    """Return the states with `offline` in place of `ab` during the spans, which may overlap. Other states stay."""
    declared = {since: state for state, since in states}
    starts: list[StateStart] = []
    state: State | None = None
    for time in sorted({*declared, *(limit for span in spans for limit in span)}):
        state = declared.get(time, state)
        is_left_out = state == "ab" and any(since <= time < until for since, until in spans)
        actual = "offline" if is_left_out else state
        if actual and (time in declared or actual != starts[-1][0]):
            starts.append((actual, time))
    return starts
