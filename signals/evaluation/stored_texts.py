"""Keeps a rule from judging events whose texts workers did not store.

For example, a new rule counts tickets with `where: {status: {not: solved}}`. All earlier tickets would match, and the
rule would fire at once.
"""

from typing import Any

import pyarrow as pa

from contracts.metrics.added_fields import find_added_fields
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
    parts = [part for part in detector.metric.parts if part.where]
    if not parts or "contract_version" not in events.column_names:
        return events

    def stores_fields(version: str) -> bool:
        versions = [contracts.load(version)]
        return all(field.is_presumed_stored for part in parts for field in find_added_fields(part, versions))

    return events.filter(pa.array(DictionaryColumn.encode(events["contract_version"]).where(stores_fields)))
