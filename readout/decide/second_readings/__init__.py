"""Second readings: other ways to understand the same data, each with the question that settles it. Pure.

Figures follow one stated rule. Where the data also allows another reading, a good verdict must hold under both. For
example, a bill with other tokens counts as a further call, but may be a gateway's copy. If the candidate is cheaper
only by the first reading, it waits, and the readout asks: "Does your gateway repeat calls?"

To add a reading, subclass `SecondReading` in one of these modules. If it needs samples of its own, add them to
`readout.observe.second_readings`.
"""

from contracts.flags import Metric, RatioMetric
from readout.decide.second_readings import calls, history, outside_events, records, times, units, values  # noqa: F401 - subclasses
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.decide.second_readings.reading import SecondReading
from readout.observed import MetricStats


def find_readings(context: ComparisonContext, metric: Metric | RatioMetric, stats: MetricStats) -> list[SecondReading]:
    """Return a metric's second readings, without those that a person has rejected with `evidence signals ack`."""
    kinds = SecondReading.__subclasses__()
    if unread := stats.second_readings.keys() - {kind.cause for kind in kinds}:
        raise AssertionError(f"no second reading has the cause {min(unread)}, so its samples would hold nothing")
    readings = (reading for kind in kinds for reading in kind.find(context, metric, stats))
    return [reading for reading in readings if not context.is_acknowledged(reading.question)]
