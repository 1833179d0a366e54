"""The traffic of an incident, without a lake."""

import numpy as np

from contracts.durations import HOUR, SECOND
from signals.stories.spans import IncidentTraffic


def traffic_of(seconds, through, *, others=None, units=None, duration=0):
    """Return requests at these seconds. By default, each has its own unit, and control answers once per second."""
    start = (np.array(seconds) * SECOND).astype(np.int64)
    answers = np.ones(through, np.int64) if others is None else np.bincount(np.array(others, int), minlength=through)
    return IncidentTraffic(
        since=0,
        until=24 * HOUR,
        through=through * SECOND,
        start=start,
        end=start + duration * SECOND,
        unit=np.arange(len(start)) if units is None else np.array(units),
        failed=np.ones(len(start), bool),
        other_answers=np.append(0, np.cumsum(answers)),
    )
