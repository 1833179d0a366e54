"""Counts what became of the lake's records, from its manifests alone."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from contracts.wire.columns import KINDS
from readout.pipeline_result import RecordFlow
from sinks.committing.manifest import Manifest


def count_records(manifests: Sequence[Manifest]) -> RecordFlow:
    """Return the totals of all partitions and generations."""
    logs = [log for manifest in manifests for log in manifest.logs()]
    read = Counter[str]()
    for kind in KINDS:
        for log in logs:
            if log.kind == kind:
                read[log.topic] += log.next_offset - log.first_offset

    totals = sum((Counter(manifest.totals) for manifest in manifests), Counter[str]())
    totals["rerouted"] = totals.pop("refused.rerouted", 0)  # their copies count, so they need nobody

    by_reason = defaultdict[str, dict[str, int]](dict)
    for name, count in totals.most_common():
        fate, _, reason = name.partition(".")
        by_reason[fate][reason] = count

    return RecordFlow(
        read=dict(read),
        facts=totals["facts"],
        joined=totals["joined"],
        open=sum(manifest.open_events for manifest in manifests),
        by_unit=totals["by_unit"],
        unjoined=by_reason["unjoined"],
        refused=by_reason["refused"],
        other={fate: totals[fate] for fate in ("rerouted", "removed", "lost", "undelivered") if totals[fate]},
    )
