"""Names the attributes that services send, and that the lists in the flag files drop."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Final

from operations.doctor.findings import CheckResult, DoctorFinding, DoctorNote, FindingDetail
from operations.doctor.sample import SampledTopic, TopicsSample
from pipeline.validate.dropped_attributes import DroppedAttribute, describe_dropped, find_dropped

_MAX_NAMES: Final = 20  # for each flag


def check_attributes(sample: TopicsSample) -> Iterator[CheckResult]:
    """Warn of dropped labels. A list is meant to drop the other attributes of its units, so these are only named."""

    def dropped_in(topic: SampledTopic) -> set[DroppedAttribute]:
        batches = [*topic.columns, *topic.unit_columns]
        return {dropped for events in batches for dropped in find_dropped(sample.book, topic.kind, events)}

    def describe(attributes: Iterable[DroppedAttribute]) -> Iterator[str]:
        for flag_key, of_flag in groupby(sorted(attributes), attrgetter("flag_key")):
            yield describe_dropped(sample.book, flag_key, [dropped.name for dropped in of_flag][:_MAX_NAMES])

    of_units = dropped_in(sample.exposures)
    if labels := (dropped_in(sample.outcomes) | dropped_in(sample.guardrails)) - of_units:
        yield DoctorFinding("dropped_attributes", "Attributes are dropped.", [*map(FindingDetail, describe(labels))])
    yield from map(DoctorNote, describe(of_units))
