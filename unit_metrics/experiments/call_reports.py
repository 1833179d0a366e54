"""What exposures report about their calls. A flag has few distinct reports, so each is interpreted only once."""

import json
from collections.abc import Collection
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from contracts.wire.route_settings import read_settings
from sinks.formats.arrays import DictionaryColumn

RouteReport = tuple[str | None, str | None, str | None, str | None]
"""The model, prompt version, retrieval profile and settings of a call; None for each part that it does not report."""


class CallReport(NamedTuple):
    """The columns of an exposure that many exposures have in common."""

    variation: str
    assignment_unit: str | None
    event: str | None
    fallback_used: bool | None
    failed: bool | None
    cancelled: bool | None
    model_route: str | None
    prompt_version: str | None
    retrieval_profile: str | None
    settings: str | None

    @property
    def route(self) -> RouteReport:
        return self.model_route, self.prompt_version, self.retrieval_profile, self.settings

    @property
    def is_incident(self) -> bool:
        """Whether the call used a fallback, failed or was cancelled, so that it does not show the variation's route."""
        return bool(self.fallback_used or self.failed or self.cancelled)


REPORT_COLUMNS: Final = CallReport._fields


def encode_reports(exposures: pa.RecordBatch, named_settings: Collection[str]) -> DictionaryColumn:
    """Return the `CallReport` of each exposure, as a plain tuple.

    A report keeps only the named settings. Other settings may differ for each request, as a seed does.
    """
    first, *others = (DictionaryColumn.encode(exposures[name]) for name in REPORT_COLUMNS[:-1])
    settings = DictionaryColumn.encode(exposures["settings"]).map_to_values(partial(_keep_settings, named_settings))
    return first.zip_with(*others, settings)


def _keep_settings(names: Collection[str], stored: str | None) -> str | None:
    if stored is None:
        return None
    settings = read_settings(stored)
    return json.dumps({name: settings.get(name) for name in names})
