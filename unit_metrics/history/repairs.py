"""Decides which corrections of `evidence correct` a history follows. Pure.

Such a correction is built on the service's last version of an outcome. If that is a refund during the test, the
correction carries the candidate's effect into the history. To skip only the refunded outcomes would select by the
result too. So a history follows all corrections of an event name, or none.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.wire.markers import CORRECTED_MARKER, VERSION_MARKER
from sinks.formats.arrays import Booleans, DictionaryColumn
from unit_metrics.kernel.corrections import read_marker

_MAX_ADDED_VERSION: Final = 0.5
"""Each run of the command adds 0.001 to a version. A service adds at least 1."""


@dataclass(frozen=True, slots=True)
class OutcomeVersions:
    """The versions of a history's outcomes of one name. An outcome without a version has 0."""

    lowest_counted: float
    highest_repair: float
    """Of the corrections from `evidence correct`; -inf if there are none."""
    has_later_versions: bool
    """Whether the service has published a version that may be from the test."""

    def __add__(self, other: OutcomeVersions) -> OutcomeVersions:
        return OutcomeVersions(
            min(self.lowest_counted, other.lowest_counted),
            max(self.highest_repair, other.highest_repair),
            self.has_later_versions or other.has_later_versions,
        )

    @property
    def has_safe_repairs(self) -> bool:
        """Whether there are corrections, all built on originals.

        A service may date its version during the test, outside of the history. Only a correction's version shows that.
        """
        is_on_originals = 0 < self.highest_repair < self.lowest_counted + _MAX_ADDED_VERSION
        return is_on_originals and not self.has_later_versions


def find_repairs(events: pa.RecordBatch) -> Booleans:
    """Return which events are corrections from `evidence correct`."""
    return ~np.isnan(read_marker(events, CORRECTED_MARKER))


def describe_versions(events: pa.RecordBatch, is_later: Booleans) -> dict[str, OutcomeVersions]:
    """Return the versions by event name. `is_later` says which events are versions that may be from the test."""
    names = DictionaryColumn.encode(events["event"])
    versions = np.nan_to_num(read_marker(events, VERSION_MARKER))
    is_repair = find_repairs(events) & is_later

    described = {}
    for code, name in enumerate(names.values):
        has_name = names.codes == code
        described[name] = OutcomeVersions(
            lowest_counted=float(versions[has_name & ~is_later].min(initial=np.inf)),
            highest_repair=float(versions[has_name & is_repair].max(initial=-np.inf)),
            has_later_versions=bool((has_name & is_later & ~is_repair).any()),
        )
    return described
