"""Says which fields of a metric workers may not have stored under earlier flag files, for rules and readouts."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from contracts.flags import Contract, Metric
from contracts.metrics.conditions import Condition
from contracts.metrics.traits import custom_conditions


class AddedField(NamedTuple):
    """A field of a metric's `where` or `default` that some versions of the flag file do not name."""

    condition: Condition
    unaware: list[Contract]
    """These versions."""
    is_always_stored: bool
    """Whether the condition asks only for numbers or booleans of an outcome."""

    @property
    def is_absence_known(self) -> bool:
        """Whether earlier events may count even if none has the field, as for `synthetic: {not: true}`.

        A field that the metric measures, as in `severe: true`, may be new in the service. Its absence is then not a no.
        """
        return self.is_always_stored and self.condition.is_negated

    @property
    def is_presumed_stored(self) -> bool:
        """The answer without a look at earlier events. A name in `experiment.attributes` is taken for an attribute."""
        is_listed = all(self.condition.field in (version.attributes or ()) for version in self.unaware)
        return self.is_always_stored or is_listed


def find_added_fields(metric: Metric, versions: Collection[Contract]) -> Iterator[AddedField]:
    """Yield the fields of a metric's `where` and `default` that are new to any of these versions."""
    for condition in custom_conditions(metric):
        if unaware := [version for version in versions if condition.field not in version.named_fields]:
            needs_texts = bool(condition.texts) or condition.has_null
            yield AddedField(condition, unaware, is_always_stored=metric.reads == "outcome" and not needs_texts)

    if metric.field and metric.default is not None and not metric.table:
        unaware = [version for version in versions if not _reads_field(version, metric)]
        if unaware:
            yield AddedField(Condition.of(metric.field, metric.default), unaware, is_always_stored=True)


def _reads_field(version: Contract, metric: Metric) -> bool:
    return any(
        other.field == metric.field and other.reads_any(metric.kinds_and_events) for other in version.outcome_metrics
    )
