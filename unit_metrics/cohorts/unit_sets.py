"""Sets of units whose rows stay in the tasks that have read them. The caller gets only summaries of those rows."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import islice, product
from threading import Lock
from typing import Any, Final, NamedTuple, Self

from contracts.durations import MINUTE
from unit_metrics.cohorts.entry_tasks import EntryPlan
from unit_metrics.entries.entries import EntryLayout, EntryTable, UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.history.unit_histories import UnitHistories
from unit_metrics.kernel.spans import TimeSpan, enclosing_span
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.tasks.engine import Closable, Engine
from unit_metrics.tasks.reader import PartTask, SnapshotReader
from unit_metrics.tasks.scratch import ScratchBlocks
from unit_metrics.tasks.summaries import Extent, TimeCounts, merge_all

_SUMMARISING: Final = Lock()
"""Lets one thread of a process summarise at a time.

A summary is many short NumPy calls. Two threads take as long as one and half as much CPU time again, because they hand
the GIL to each other in each call.
"""


class _Arrivals(NamedTuple):
    """When the units of a variation entered a scope."""

    minutes: TimeCounts
    times: Extent | None


@dataclass(frozen=True)
class EntrySet:
    """The entries of a query, in all slices."""

    engine: Engine
    slices: Sequence[object]
    """The engine's handle of each slice's blocks."""
    layout: EntryLayout
    _arrivals: dict[tuple[str, str], _Arrivals] = field(default_factory=dict, compare=False)

    @classmethod
    def read(
        cls,
        reader: SnapshotReader,
        experiment: FlagExperiment,
        query: EntryQuery,
        histories: UnitHistories | None = None,
    ) -> Self:
        """Run a task for each slice of the units."""
        reader = experiment.survey.reader_for(reader, query.unit)
        call_counts = experiment.survey.calls_per_part(reader)
        if query.only:  # a few units fit into one task for each part
            reader = reader.for_units(query.only)
            call_counts = [0] * len(reader.parts)

        plan = EntryPlan(experiment, query, histories or {}, reader.flag.store)
        parts = zip(reader.parts, call_counts, strict=True)
        tasks = [PartTask[Closable](part, task) for part, call_count in parts for task in plan.tasks_for(call_count)]
        return cls(reader.engine, reader.keep(tasks, "Reading events"), plan.layout)

    def units(self, variation: str, scope: str) -> UnitSet:
        """Return the units that entered a scope in a variation."""
        if (variation, scope) not in self._arrivals:
            scopes = [scope] if scope in self.layout.query.recounts else [*self.layout.query.scopes]
            self._arrivals.update(self.summarise(partial(_count_arrivals, scopes)))
        minutes, times = self._arrivals[variation, scope]
        return UnitSet(
            self, variation, scope, minutes, TimeSpan(int(times.low), int(times.high) + 1) if times else None
        )

    def summarise[Result](self, function: Callable[[EntryTable], Result]) -> Result:
        """Call a function with each block, and merge the summaries that it returns; see `summaries.merge`."""
        return merge_all(self.engine.run(partial(_summarise_blocks, function), self.slices))

    def summarise_groups[Result](
        self, variations: Iterable[str], scope: str, function: Callable[..., Result], *arguments: object
    ) -> list[Result]:
        """Return for each variation the merged results of `function(group, *arguments)`, over its `UnitGroup`s."""
        return self.summarise(partial(_call_with_groups, [*variations], scope, function, arguments))

    def map_blocks[Result](self, function: Callable[[EntryTable], Result]) -> Iterator[Result]:
        """Yield the result of a function for one block after the other. Use it for results with a row per unit."""
        block_counts = [*self.engine.run(len, self.slices)]
        for blocks, count in zip(self.slices, block_counts, strict=True):
            for number in range(count):
                yield from self.engine.run(partial(_call_with_block, function, number), [blocks])

    @cached_property
    def changed_scopes(self) -> Collection[str]:
        """All scopes, except for the recounts that change no unit."""
        return self.summarise(_list_scopes).keys()


@dataclass(frozen=True)
class UnitSet:
    """The units of one variation in one scope, in all slices."""

    entries: EntrySet
    variation: str
    scope: str
    minutes: TimeCounts
    """How many units entered in each minute."""
    span: TimeSpan | None
    """From the first to the last entry; None without units."""

    def __len__(self) -> int:
        return self.minutes.total

    def summarise[Result](self, function: Callable[..., Result], *arguments: object) -> Result:
        """Return the merged results of `function(group, *arguments)`, over the `UnitGroup`s of these units."""
        [summary] = self.entries.summarise_groups([self.variation], self.scope, function, *arguments)
        return summary


def entry_span(unit_sets: Iterable[UnitSet]) -> TimeSpan | None:
    """Return the span from the first to the last entry; None without units."""
    return enclosing_span(units.span for units in unit_sets)


def _summarise_blocks[Result](function: Callable[[EntryTable], Result], blocks: ScratchBlocks[EntryTable]) -> Result:
    with _SUMMARISING:
        return merge_all(map(function, blocks))


def _call_with_block[Result](
    function: Callable[[EntryTable], Result], number: int, blocks: ScratchBlocks[EntryTable]
) -> Result:
    [result] = map(function, islice(blocks, number, number + 1))
    return result


def _call_with_groups[Result](
    variations: Sequence[str], scope: str, function: Callable[..., Result], arguments: Sequence[Any], block: EntryTable
) -> list[Result]:
    return [function(block.group(variation, scope), *arguments) for variation in variations]


def _list_scopes(block: EntryTable) -> dict[str, int]:
    return {scope: 1 for _, scope in block.members}


def _count_arrivals(scopes: Sequence[str], block: EntryTable) -> dict[tuple[str, str], _Arrivals]:
    def arrivals_of(group: UnitGroup) -> _Arrivals:
        return _Arrivals(TimeCounts.of(group.entered_at, MINUTE), Extent.of(group.entered_at))

    names = product(block.layout.variations, scopes)
    return {(variation, scope): arrivals_of(block.group(variation, scope)) for variation, scope in names}
