"""Keeps a rule from judging events whose texts workers did not store.

For example, a new rule counts tickets with `where: {status: {not: solved}}`. All earlier tickets would match, and the
rule would fire at once. `unit_metrics.history.stored_fields` has the equivalent for readouts.
"""

from typing import Any

import pyarrow as pa

from contracts.metrics.traits import custom_conditions
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import Detector
from signals.rules.metric_threshold import MetricThresholdDetector
from sinks.committing.contract_store import ContractStore
from sinks.formats.arrays import DictionaryColumn


def with_stored_texts(detector: Detector[Any], events: pa.Table, contracts: ContractStore) -> pa.Table:
    """Return the events that were read under a flag file that names all text fields of a rule's metric.

    Events without a flag stay. They count only with an exposure, and the earlier exposures are left out.
    """
    if not isinstance(detector, MetricThresholdDetector | ControlComparisonDetector):
        return events
    conditions = (condition for part in detector.metric.parts for condition in custom_conditions(part))
    fields = {condition.field for condition in conditions if condition.texts or not condition.numbers}
    if not fields or "contract_version" not in events.column_names:
        return events

    def names_fields(version: str) -> bool:
        contract = contracts.load(version)
        return fields <= contract.named_fields.union(contract.attributes or ())

    return events.filter(pa.array(DictionaryColumn.encode(events["contract_version"]).where(names_fields)))
