"""Reads the content of the pages from the lake. Every function blocks, so it runs in a thread or a child process."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

import msgspec

from contracts.errors import DamagedFile, UnknownUnit
from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from contracts.times import to_datetime
from operations.incidents import IncidentReader
from operations.live_facts import create_live_facts
from operations.readout_jobs.compute import recent_readout
from operations.readout_jobs.freshness import ReadoutInputs
from operations.readout_jobs.inputs import ReadoutInputsReader
from pipeline.flag_files.in_use import read_released
from readout.live_result import ModelHealth, RecentActivity
from readout.observe.release.step_readouts import read_release_readouts
from readout.observe.unit.path import UnitLookup
from readout.result import BaseReadout, FullReadout
from readout.show.web.overview import FlagRow, summarize
from readout.show.web.page import page
from readout.show.web.right_now import leading_charts
from readout.show.web.unit import unit_page
from runtime.clock import Clock
from runtime.settings import Settings
from signals.incident_status import IncidentStatus
from signals.incidents import Incident
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.committing.manifest import Manifest
from sinks.health_reader import HealthReader
from sinks.pipeline_health import FlagGuard
from sinks.storage import open_storage
from sinks.storage.shared_reads import SharedReads, sharing_reads
from unit_metrics.tasks.choice import engine_for


@dataclass(frozen=True, slots=True)
class SiteCatalog:
    """The flags and incidents that have a page. Requests for anything else are answered without reading the lake."""

    experiments: Mapping[str, set[str | None]]
    """The experiment keys of each flag."""
    statuses: Sequence[IncidentStatus]
    inputs: Mapping[str, ReadoutInputs]
    """The inputs of each flag's readout; empty while the manifests cannot be read."""
    contracts: Mapping[str, Contract]
    """The current flag file of each flag."""
    plans: Mapping[str, PlannedFlag]
    """The flags that have a release plan."""
    steps: Callable[[str], Sequence[Step]]
    """Returns a flag's known release steps, also if it no longer has a plan."""
    manifests: Sequence[Manifest] | None
    """None while they cannot be read."""
    complete_through: datetime | None
    """How far the lake was before the manifests were read."""
    reads: SharedReads
    """The listings behind the catalog, for the readouts that it shows to be due."""

    def status_of(self, incident: Incident) -> IncidentStatus:
        return next(status for status in self.statuses if status.incident is incident)

    @property
    def incidents(self) -> list[Incident]:
        return [status.incident for status in self.statuses]


class CatalogReader:
    """Reads the catalog of a lake. Files are cached, so later reads mostly just list directories."""

    def __init__(self, lake: str, health: HealthReader | None = None) -> None:
        self._storage = open_storage(lake)
        self._contracts = ContractStore(self._storage)
        self._incidents = IncidentReader(self._storage)
        self._health = health or HealthReader(self._storage)
        self._inputs = ReadoutInputsReader(lake, self._health)
        self._stored: Sequence[Contract] = ()
        self._named_versions: set[str] = set()

    def read(self) -> SiteCatalog:
        """Return the current catalog. Raises LakeError, DamagedFile or StorageUnavailable."""
        reads = SharedReads()
        with sharing_reads(reads):
            return self._read(reads)

    def _read(self, reads: SharedReads) -> SiteCatalog:
        complete_through = self._health.judge(Clock().now()).complete_through  # first, since the lake goes on
        experiments: dict[str, set[str | None]] = {}
        current: dict[str, Contract] = {}
        for contract in self._stored_contracts():
            experiments.setdefault(contract.flag_key, set()).add(contract.experiment_key)
            current[contract.flag_key] = contract
        released = read_released(self._contracts)
        current.update(released.book.flags)
        if released.has_had_plans and not released.planned:  # else that has read the steps
            self._contracts.steps.refresh()

        inputs = {}
        manifests = None
        # A damaged manifest must not break the pages of signals. The readout pages report the damage.
        with suppress(DamagedFile, FileNotFoundError):
            inputs = self._inputs.read(current.values(), Clock().now())
            manifests = self._inputs.manifests

        return SiteCatalog(
            experiments=experiments,
            statuses=self._incidents.read(Clock().now(), complete_through),
            inputs=inputs,
            contracts=current,
            plans=released.planned,
            steps=self._contracts.steps.known,
            manifests=manifests,
            complete_through=complete_through,
            reads=reads,
        )

    def _stored_contracts(self) -> Sequence[Contract]:
        """Return all versions of all flag files. They are listed again once a release or a manifest names another."""
        named = {release.version for release in self._contracts.releases()}
        with suppress(DamagedFile, FileNotFoundError):
            named.update(version for manifest in newest_manifests(self._storage) for version in manifest.contracts)

        if not named or named != self._named_versions:
            read_lake_id(self._storage)  # raises if there is no lake
            self._stored = [*map(self._contracts.load, self._contracts.versions())]
            self._named_versions = named
        return self._stored


@dataclass(frozen=True, slots=True)
class RenderedReadout:
    """A readout in each form that is served."""

    html: str
    json: bytes
    row: FlagRow
    variations: Sequence[str] = ()
    duration_s: float = 0
    """How long it took, without the time to start or wait for a process."""
    health: ModelHealth | None = None
    """Set if the page shows a model's health in place of "Right now"."""
    leading_charts: Sequence[str] = ()
    source: ReadoutSource | None = None
    awaits_units: bool = False
    """Whether a live stage has had no unit yet, which the first events make wrong."""
    compared_at: datetime | None = None
    """When the comparison began, if the responder has computed it."""

    def corrected_source(self, guard: FlagGuard) -> ReadoutSource | None:
        """Return the source with the flag's present problem, if this readout was computed without any.

        During an outage of the lake, no readout can be computed again. A cached one must not call its rules active.
        """
        if self.source is None or guard.problem is None or self.source.result.pipeline_problem:
            return None
        result = self.source.result
        protection = result.protection and result.protection.under(guard)
        return replace(
            self.source, result=msgspec.structs.replace(result, pipeline_problem=guard.problem, protection=protection)
        )


@dataclass(frozen=True, slots=True)
class ReadoutSource:
    """All that is needed to render a readout, without the lake."""

    result: BaseReadout
    kept_readouts: Sequence[FullReadout | None]
    trace_url: str | None
    compares: bool
    """Whether an experiment was named, so that the page shows its comparison even between tests."""

    def render(self) -> RenderedReadout:
        """Return the readout as a page, as JSON and as an overview row."""
        result = self.result
        row = summarize(result)
        shows_health = row.health and not self.compares
        return RenderedReadout(
            html=page(result, "./", self.trace_url, self.kept_readouts, compares=self.compares),
            json=msgspec.json.encode(result),
            row=row,
            variations=[*result.units],
            health=result.model_health if shows_health else None,
            leading_charts=leading_charts(result),
            source=self,
            awaits_units=result.state in {"internal", "canary", "ab"} and not any(result.units.values()),
            compared_at=result.as_of if result.refreshed_at else None,
        )

    def with_outages_of(self, activity: RecentActivity) -> ReadoutSource | None:
        """Return the source with newer activity, if its outages differ, since they make the headline."""
        if self.result.right_now is None or self.result.right_now.outages == activity.outages:
            return None
        return replace(self, result=msgspec.structs.replace(self.result, right_now=activity))


def render_readout(settings: Settings, flag_key: str, experiment: str | None) -> RenderedReadout:
    """Render the readout of a flag's current or named experiment, from its stored comparison if possible."""
    began = time.monotonic()
    storage = open_storage(settings.lake)
    now = to_datetime(Clock().now())
    result = recent_readout(settings, flag_key, now, experiment=experiment, may_be_outdated=True)

    kept = []
    if result.release:
        kept = read_release_readouts(storage, result.release.releases)
    rendered = ReadoutSource(result, kept, settings.trace_url, compares=experiment is not None).render()
    return replace(rendered, duration_s=time.monotonic() - began)


def render_unit(settings: Settings, unit_id: str, *, in_full: bool) -> str:
    """Return the page of a unit. Raises UnknownUnit if the lake has no record of it.

    A pasted ID may have stray spaces, so it is also tried without them.
    """
    try:
        return _render_exact_unit(settings, unit_id, in_full=in_full)
    except UnknownUnit:
        if unit_id == unit_id.strip():
            raise
    return _render_exact_unit(settings, unit_id.strip(), in_full=in_full)


def _render_exact_unit(settings: Settings, unit_id: str, *, in_full: bool) -> str:
    """In a large lake, the page has only the unit's records, and links to the page `in_full`."""
    lookup = UnitLookup.read(settings.lake, unit_id, create_live_facts)
    if not in_full and (preview := lookup.preview()):
        return unit_page(preview, settings.trace_url, is_preview=True)
    return unit_page(lookup.judge(open_engine=engine_for(settings.dask_scheduler)), settings.trace_url)
