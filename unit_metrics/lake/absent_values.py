"""Gives a fact the value that a metric has without its event, such as 0 for a user who bought nothing.

The lake stores only the values that events have produced. So this also serves the facts of earlier releases.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

from contracts.durations import Instant
from contracts.flags import Contract, Metric
from contracts.metrics.traits import is_unknown_without_field
from sinks.snapshot import LakeSnapshot
from unit_metrics.lake.metrics import MetricColumn
from unit_metrics.lake.templates import render

MetricKey = tuple[str, str]
"""A flag's key and a metric's name."""


@dataclass(frozen=True)
class AbsentValues:
    """The metrics of facts that have a `missing`, in all versions of the flag files."""

    contracts: Sequence[Contract]
    events_since: Mapping[str, Instant]
    """For each flag, the time before which retention has deleted its events."""

    @classmethod
    def of(cls, snapshot: LakeSnapshot) -> Self:
        events_since = defaultdict[str, Instant](int)
        for manifest in snapshot.manifests:
            for flag, horizon in manifest.horizons.items():
                events_since[flag] = max(events_since[flag], horizon.events_since)
        return cls(snapshot.contracts, dict(events_since))

    @cached_property
    def metrics(self) -> list[tuple[Contract, Metric]]:
        """With `about: unit`, a metric declares that it has events outside of facts, so a fact's 0 could be false."""
        pairs = ((contract, metric) for contract in self.contracts for metric in contract.fact_metrics)
        return [
            (contract, metric) for contract, metric in pairs if metric.missing is not None and metric.about != "unit"
        ]

    @cached_property
    def expenses(self) -> list[MetricColumn]:
        """The sums that stay absent if a window has their event without its field. `carriers` are their versions."""
        versions = defaultdict[Metric, list[str]](list)
        for contract, metric in self.metrics:
            if is_unknown_without_field(metric):
                versions[metric].append(contract.version)
        return [MetricColumn("", metric.name, metric, own, is_by_unit=False) for metric, own in versions.items()]

    def known_since(self, flag_key: str, metric: Metric) -> Instant:
        """Return from when windows get a metric's value. Only its events tell an unknown expense from none."""
        return self.events_since.get(flag_key, 0) if is_unknown_without_field(metric) else 0

    def find_unjoined(self, flagless_events: Collection[str]) -> set[MetricKey]:
        """Return the metrics whose events also come without a flag. These join no fact, so its 0 could be false."""
        return {
            (own.flag_key, metric.name)
            for own, metric in self.metrics
            if any(name in flagless_events for name in metric.events)
        }

    def query(self, facts: str, events: str, unjoined: Iterable[MetricKey] | None) -> str:
        """Return a query of a relation of facts, with these values. `events` is the relation with their events.

        `unjoined` is the result of `find_unjoined`. If it is None, the query looks for these metrics itself.
        """
        if not self.metrics:
            return f"FROM {facts}"
        left_out = {*(unjoined or ())}
        return render(
            "lake/absent_values.sql",
            facts=facts,
            events=events,
            values=self,
            metrics=[(own, metric) for own, metric in self.metrics if (own.flag_key, metric.name) not in left_out],
            finds_unjoined=unjoined is None,
        )


def unjoined_in_views(snapshot: LakeSnapshot) -> Iterable[MetricKey] | None:
    """Return the argument `unjoined` for a view. Without events that lack a flag, a query need not look for any."""
    has_deleted = any(manifest.deleted_names for manifest in snapshot.manifests)
    return None if has_deleted or any(file.table == "unit_events" for file in snapshot.files) else ()
