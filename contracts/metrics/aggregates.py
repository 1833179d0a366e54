"""The aggregates of metrics. Facts, views, readouts and rollback rules all compute them from this table.

To add an aggregate, name it in `Aggregate` and describe it in `_TRAITS`. The audit has its own definitions, so that it
stays independent. A *reading* is the value that a metric takes from one event.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, get_args

from contracts.lazy_modules import LazyModule

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
else:
    np = LazyModule("numpy")


Aggregate = Literal["last", "first", "any", "all", "sum", "max", "min", "mean", "count", "happened"]

AGGREGATES: Final[tuple[Aggregate, ...]] = get_args(Aggregate)

CallAggregate = Literal["each", "each_weighted"]
"""With these aggregates, single events are compared. Where a unit needs one value, as in facts, it has their mean."""

CALL_AGGREGATES: Final[tuple[CallAggregate, ...]] = get_args(CallAggregate)

type _Floats = npt.NDArray[np.float64]
type _Integers = npt.NDArray[np.integer]


class AggregateReduction(NamedTuple):
    """How several readings become one number."""

    sql: str
    """The SQL aggregate of the column `{value}`, in rows that have `event_time` and `checksum`."""
    of_groups: Callable[[_Floats, _Integers, _Integers], _Floats]
    """Reduces each group of readings to one number.

    It takes the readings, each reading's group, and each group's size. The result for an empty group is undefined.
    """
    of_ranges: Callable[[_Floats, _Integers, _Integers], _Floats]
    """Reduces each index range of the readings to one number.

    It takes the readings in order of time, and the start and stop of each range. Ranges may overlap, but are never
    empty.
    """
    trend: Literal["rises", "falls"] | None = None
    """The direction in which further events move the result; None if they can move it either way."""
    picks: Literal["first", "last", "max", "min"] | None = None
    """The single reading that is the result; None if the result depends on all readings."""


class AggregateTraits(NamedTuple):
    """The properties of an aggregate."""

    reduction: AggregateReduction
    reads_values: bool = True
    """Whether the aggregate needs a field. If not, each event reads as 1, and a unit without events has 0."""
    is_boolean: bool = False
    """Whether the result is converted to yes (above 0) or no."""

    @property
    def allows_proportion(self) -> bool:
        """Whether boolean readings give a boolean result, so that a proportion may use the aggregate."""
        return self.reduction.picks is not None

    @property
    def counts_events(self) -> bool:
        """Whether each event that has the metric's field adds 1, whatever its value."""
        return not self.reads_values and not self.is_boolean

    @property
    def grows(self) -> bool:
        """Whether the result rises or falls with more events, so that it is unknown until the window has ended."""
        return self.reduction.trend is not None

    @property
    def is_ordered(self) -> bool:
        """Whether the result depends on the order of events."""
        return self.reduction.picks in {"first", "last"}


def aggregate_traits(aggregate: Aggregate) -> AggregateTraits:
    return _TRAITS[aggregate]


def _last_of_groups(values: _Floats, group: _Integers, sizes: _Integers) -> _Floats:
    result = np.zeros(len(sizes))
    result[group] = values  # of several assignments to a group, NumPy keeps the last
    return result


def _extreme_of_groups(extreme: np.ufunc, values: _Floats, group: _Integers, sizes: _Integers) -> _Floats:
    result = _last_of_groups(values, group, sizes)
    extreme.at(result, group, values)
    return result


def _fold_ranges(fold: np.ufunc, values: _Floats, start: _Integers, stop: _Integers) -> _Floats:
    # `reduceat` also reduces the values between one range's stop and the next range's start, which is wasted work.
    # Sorting the ranges by start ensures that this extra work visits each value at most once.
    order = np.argsort(start, kind="stable")
    limits = np.column_stack([start[order], stop[order]]).ravel()
    result = np.empty(len(start))
    result[order] = fold.reduceat(np.append(values, 0.0), limits)[::2]
    return result


_LAST: Final = AggregateReduction(
    "arg_max({value}, row(event_time, checksum))",
    _last_of_groups,
    lambda values, _start, stop: values[stop - 1],
    picks="last",
)
_FIRST: Final = AggregateReduction(
    "arg_min({value}, row(event_time, checksum))",
    lambda values, group, sizes: _last_of_groups(values[::-1], group[::-1], sizes),
    lambda values, start, _stop: values[start],
    picks="first",
)
_MAX: Final = AggregateReduction(
    "max({value})",
    lambda *groups: _extreme_of_groups(np.maximum, *groups),
    lambda *ranges: _fold_ranges(np.maximum, *ranges),
    "rises",
    "max",
)
_MIN: Final = AggregateReduction(
    "min({value})",
    lambda *groups: _extreme_of_groups(np.minimum, *groups),
    lambda *ranges: _fold_ranges(np.minimum, *ranges),
    "falls",
    "min",
)
_SUM: Final = AggregateReduction(
    "sum({value})",
    lambda values, group, sizes: np.asarray(np.bincount(group, values, len(sizes)), float),
    lambda *ranges: _fold_ranges(np.add, *ranges),
    "rises",
)
_MEAN: Final = AggregateReduction(
    "avg({value})",
    lambda values, group, sizes: _SUM.of_groups(values, group, sizes) / np.maximum(sizes, 1),
    lambda values, start, stop: _SUM.of_ranges(values, start, stop) / (stop - start),
)

_TRAITS: Final[Mapping[Aggregate, AggregateTraits]] = {
    "last": AggregateTraits(_LAST),
    "first": AggregateTraits(_FIRST),
    "any": AggregateTraits(_MAX, is_boolean=True),
    "all": AggregateTraits(_MIN, is_boolean=True),
    "sum": AggregateTraits(_SUM),
    "max": AggregateTraits(_MAX),
    "min": AggregateTraits(_MIN),
    "mean": AggregateTraits(_MEAN),
    "count": AggregateTraits(_SUM, reads_values=False),
    "happened": AggregateTraits(_MAX, reads_values=False, is_boolean=True),
}
