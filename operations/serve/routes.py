"""The server's routes and their handlers."""

import asyncio
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from contracts.durations import MINUTE
from contracts.errors import EvidenceError, UnknownFlag, UnknownUnit
from contracts.times import MAX_TIME, to_datetime
from operations.serve.content import render_unit
from operations.serve.readouts import CachedReadout
from operations.serve.site import SiteContent
from readout.observe.data_quality.dead_letters import count_relay_letters
from readout.show.web.dead_letters import dead_letters_page
from readout.show.web.manual import manual_page, manual_pages
from readout.show.web.model_health import health_section
from readout.show.web.overview import FlagRow, by_urgency, overview_page, owned_by, summarize, with_dead_letters
from readout.show.web.pipeline import pipeline_page
from readout.show.web.right_now import pending_page, replace_right_now, right_now_section
from readout.show.web.signals import incident_page, incidents_page
from readout.show.web.site import (
    PageAge,
    flag_link,
    render,
    with_age,
    with_pipeline_problem,
    with_refresh,
)
from runtime.clock import Clock
from signals.explanation import curves_until, explain_incident
from signals.incidents import find_by_prefix
from sinks.pipeline_health import FlagGuard

_FIRST_READOUT_S: Final = 3.0
"""How long a page waits for a readout's first result, before it shows the readout as pending."""

_CHART_S: Final = 3.0
"""How long an incident's page waits for its chart. The page's advice is more urgent, and needs no query."""

_COMPLETE_CHART_S: Final = 300.0
"""How often a chart is drawn once the lake has all its time. Only late events can change it."""

_PENDING_S: Final = 5.0
_SECTIONS: Final = frozenset({"pipeline", "signals", "dead-letters", "docs"})
_SIGNAL_ID: Final = re.compile(r"[0-9a-f]{8,16}")


class SiteRoutes:
    """The handlers of all paths below a prefix, which is empty or begins with a slash."""

    def __init__(self, site: SiteContent, prefix: str) -> None:
        self._site = site
        self._prefix = prefix

    def add_to(self, app: web.Application) -> None:
        """Add all paths to the application, and answer errors with a page or with JSON."""
        handlers = {
            "/": self._overview,
            "/api/overview": self._overview_json,
            "/api/readouts/{flag:.+}": self._readout_json,
            "/api/pipeline": self._pipeline_json,
            "/pipeline/": self._pipeline,
            "/signals/": self._incidents,
            "/signals/{id}": self._incident,
            "/dead-letters/": self._dead_letters,
            "/dead-letters/{flag:[^/]+}": self._dead_letters,
            "/docs/": self._manual,
            "/docs/{page}": self._manual,
        }
        for path in {"/healthz", f"{self._prefix}/healthz"}:
            app.router.add_get(path, health)
            app.router.add_get(f"{path}/", health)
        for path, handler in handlers.items():
            if not path.endswith("/"):  # first, since a flag's key may match the slash too
                app.router.add_get(f"{self._prefix}{path}/", self._remove_slash)
            app.router.add_get(self._prefix + path, handler)
        app.router.add_get(self._prefix + "/{flag:.+}", self._readout)
        if self._prefix:
            app.router.add_get(self._prefix, self._add_slash)
        app.middlewares.extend([self._warn_of_pipeline_problem, self._explain_errors])

    async def _overview(self, request: web.Request) -> web.Response:
        """Serve the list of all flags, those of `?owner=NAME`, or the page of `?unit=ID` or `?flag=KEY`."""
        if "flag" in request.query:
            return await self._readout(request)
        if (unit_id := request.query.get("unit", "")).strip():
            render_page = partial(render_unit, self._site.settings, unit_id, in_full="full" in request.query)
            return _html_response(await self._site.look_up(render_page))
        rows, letters = await self._overview_rows()
        page = overview_page(rows, datetime.now(UTC), letters, request.query.get("owner", ""))
        return self._live_html(page, self._site.catalog.age)

    async def _overview_json(self, request: web.Request) -> web.Response:
        """Serve the overview as JSON: a row for each flag, and the number of dead letters without a known flag."""
        rows, letters = await self._overview_rows()
        catalog = self._site.catalog
        overview = {
            "as_of": catalog.computed_at,
            "flags": owned_by(rows, request.query.get("owner", "")),
            "dead_letters_without_flag": letters,
            "pipeline_problem": self._site.health().problem,
        }
        return _json_response(msgspec.json.encode(overview), catalog.computed_at)

    async def _overview_rows(self) -> tuple[list[FlagRow], int | None]:
        """Return each flag's row, the most urgent first, and how many dead letters name no known flag, if counted."""
        entries = await self._site.all_readouts(_FIRST_READOUT_S)
        catalog = await self._site.current_catalog()
        health = self._site.health()
        rows = [_overview_row(entry, health.guard_of(entry.flag_key)) for entry in entries]
        owners = {flag_key: contract.owner for flag_key, contract in catalog.contracts.items()}
        rows = [replace(row, owner=owners.get(row.flag_key)) for row in rows]  # a readout may be pending or older
        rows = by_urgency(rows, catalog.statuses, Clock().now())

        letters = await self._site.recent_dead_letters()
        if letters is None:
            return rows, None
        without_flag = sum(group.records for group in letters.groups if group.flag_key not in catalog.experiments)
        return [with_dead_letters(row, letters.groups) for row in rows], without_flag

    async def _pipeline(self, _: web.Request) -> web.Response:
        status = await self._site.pipeline_status()
        return self._live_html(pipeline_page(status), self._site.catalog.age)

    async def _pipeline_json(self, _: web.Request) -> web.Response:
        status = await self._site.pipeline_status()
        return _json_response(msgspec.json.encode(status), self._site.catalog.computed_at)

    async def _readout(self, request: web.Request) -> web.Response:
        """Serve a flag's cached readout, with the last hour's requests brought up to date.

        A path with further slashes is redirected to the flag's escaped key. A section such as `/signals` gets its
        slash, unless a flag has that name.
        """
        flag_key = _flag_of(request) or ""
        if request.match_info.get("flag") in _SECTIONS and not self._site.has_flag(flag_key):
            return await self._add_slash(request)
        if (root := self._link_to_root(request)) != "./":  # the page's links are relative to the root
            flag_key = flag_key.strip("/")
            await self._site.check_known(flag_key)
            raise _redirect(request, root + flag_link(flag_key))

        experiment = request.query.get("experiment") or None
        entry = await self._site.readout(flag_key, experiment, _FIRST_READOUT_S)
        activity = await self._site.recent_activity(flag_key, not_before=entry.computed_at)
        now = datetime.now(UTC)
        catalog = await self._site.current_catalog()
        if entry.is_pending or (entry.is_refreshing and entry.is_overtaken(catalog.inputs.get(flag_key))):
            page = pending_page(flag_key, entry.requested_at, None if experiment else activity, now)
            return _html_response(with_refresh(page, min(self._site.live_s, _FIRST_READOUT_S)), HTTPStatus.ACCEPTED)

        rendered = await self._site.as_it_is_now(entry, activity)
        page = rendered.html
        if activity and rendered.health:
            page = replace_right_now(page, health_section(rendered.health, activity, now))
        elif activity:
            page = replace_right_now(
                page, right_now_section(activity, now, rendered.variations, rendered.leading_charts)
            )

        # The page says if its last hour is newer than the rest, and if the flag's state has changed since the readout.
        is_readout_old = (now - entry.computed_at).total_seconds() > self._site.fresh_s
        is_live = is_readout_old and page != rendered.html and self._site.catalog.error is None
        has_old_state = entry.has_old_state(catalog.inputs.get(flag_key))
        age = entry.age._replace(has_live_section=is_live, has_old_state=has_old_state)
        return self._live_html(page, age._replace(newer_file=await self._site.newer_flag_file(flag_key)))

    async def _readout_json(self, request: web.Request) -> web.Response:
        entry = await self._site.readout(request.match_info["flag"], request.query.get("experiment") or None)
        rendered = await self._site.as_it_is_now(entry)
        return _json_response(rendered.json, entry.compared_at)

    async def _incidents(self, _: web.Request) -> web.Response:
        """Serve the list of all incidents, first those that need attention."""
        catalog = await self._site.current_catalog()
        return self._live_html(incidents_page(catalog.statuses, Clock().now()), self._site.catalog.age)

    async def _incident(self, request: web.Request) -> web.Response:
        """Serve the page of an incident, by the start of its ID or a signal's. A slow or failed chart is left out."""
        id_prefix = request.match_info["id"]
        catalog = await self._site.current_catalog()
        if _SIGNAL_ID.fullmatch(id_prefix) and not find_by_prefix(catalog.incidents, id_prefix):
            catalog = await self._site.newest_catalog()  # the signal may have been raised just now
        matches = find_by_prefix(catalog.incidents, id_prefix)
        if len(matches) != 1:
            return self._error_response(request, HTTPStatus.NOT_FOUND, "No incident or signal has this ID.")
        [(incident, named_signal)] = matches
        signal = named_signal or incident.main_signal

        whole = await self._site.with_whole_story(catalog.status_of(incident))
        status = whole or catalog.status_of(incident)
        plan = catalog.plans.get(incident.flag_key)
        render_page = partial(incident_page, status, signal, Clock().now(), plan=plan, has_story=whole is not None)
        changed_at = math.ceil(status.story.changed_at / MINUTE) * MINUTE

        def explain() -> tuple[datetime | None, dict[str, Any]]:
            through = self._site.health().complete_through  # first, since the lake goes on during the queries
            return through, explain_incident(self._site.settings.lake, incident, signal, changed_at)

        last_time = to_datetime(max(incident.ended or MAX_TIME, curves_until(signal, changed_at)))
        is_complete = catalog.complete_through is not None and catalog.complete_through >= last_time
        # A cache entry keeps its arguments.
        key = ("signal", signal.id, len(incident.signals), incident.ended, changed_at, is_complete)
        chart = self._site.detail_with_units(key, explain, _COMPLETE_CHART_S if is_complete else None)
        try:
            (through, details), entry = await asyncio.wait_for(chart, _CHART_S)
        except TimeoutError:
            return self._live_html(render_page("The chart is being computed."), self._site.catalog.age, _PENDING_S)
        except EvidenceError as error:
            return self._live_html(render_page(f"There is no chart: {error}."), self._site.catalog.age)
        page = render_page(
            details, self._site.settings.trace_url, complete_through=through, charted_at=entry.computed_at
        )
        return self._live_html(page, self._site.catalog.age, math.inf if whole else _PENDING_S)

    async def _dead_letters(self, request: web.Request) -> web.Response:
        """Serve the page of dead letters, of one flag or of all flags."""
        flag_key = request.match_info.get("flag")
        if flag_key is not None:
            await self._site.check_known(flag_key)
        letters, entry = await self._site.dead_letters()
        is_stale = entry.staleness > self._site.live_s
        groups = [group for group in letters.groups if flag_key in {None, group.flag_key}]

        count_relayed = partial(count_relay_letters, self._site.settings.lake, flag_key)
        relayed, _ = await self._site.detail(("relay letters", flag_key), count_relayed)
        is_lake_behind = any(problem.link in {"worker", "lake"} for problem in self._site.health().problems)
        is_old = is_stale or is_lake_behind or entry.error is not None
        page = dead_letters_page(flag_key, groups, relayed, letters.complete_through, datetime.now(UTC), is_old=is_old)
        return self._live_html(page, entry.age)

    async def _manual(self, request: web.Request) -> web.Response:
        """Serve a page of the manual."""
        name = request.match_info.get("page", "README").removesuffix(".md")
        if name not in manual_pages():
            return self._error_response(request, HTTPStatus.NOT_FOUND, "The manual has no such page.")
        return _html_response(await asyncio.to_thread(manual_page, name))

    async def _add_slash(self, request: web.Request) -> web.Response:
        raise _redirect(request, f"./{request.rel_url.raw_name}/")

    async def _remove_slash(self, request: web.Request) -> web.Response:
        raise _redirect(request, f"../{request.rel_url.raw_parts[-2]}")

    @web.middleware
    async def _warn_of_pipeline_problem(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Add the present problem to every page, and a flag's own problem to its page. It never waits for the lake."""
        response = await handler(request)
        if isinstance(response, web.Response) and response.content_type == "text/html":
            health = self._site.health()
            flag_key = _flag_of(request)
            problem = health.hold_of(flag_key) if flag_key else health.problem
            response.text = with_pipeline_problem(response.text or "", problem, self._link_to_root(request))
        return response

    @web.middleware
    async def _explain_errors(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Turn our errors into responses: 404 for an unknown flag or unit, and otherwise 503."""
        try:
            return await handler(request)
        except UnknownUnit as error:
            return self._error_response(request, HTTPStatus.NOT_FOUND, error.problem, error.similar_ids)
        except UnknownFlag as error:
            return self._error_response(request, HTTPStatus.NOT_FOUND, str(error))
        except EvidenceError as error:
            return self._error_response(request, HTTPStatus.SERVICE_UNAVAILABLE, str(error))

    def _live_html(self, page: str, age: PageAge, max_interval_s: float = math.inf) -> web.Response:
        """Return a cached page with its age. It keeps refreshing itself while it is open."""
        page = with_age(page, age, datetime.now(UTC))
        return _html_response(with_refresh(page, min(self._site.live_s, max_interval_s)))

    def _error_response(
        self, request: web.Request, status: HTTPStatus, text: str, similar_ids: Sequence[str] | None = None
    ) -> web.Response:
        """Return an error as JSON for API paths, and otherwise as a page. The page of an outage waits for its end."""
        if request.path.startswith(f"{self._prefix}/api/"):
            return web.json_response({"error": text}, status=status)
        is_outage = status != HTTPStatus.NOT_FOUND
        title = "This page cannot be computed" if is_outage else "Not found"
        page = render("message.html", self._link_to_root(request), title=title, text=text, similar_ids=similar_ids)
        waits = is_outage and "unit" not in request.query  # each look-up reads the lake
        return _html_response(with_refresh(page, self._site.live_s) if waits else page, status)

    def _link_to_root(self, request: web.Request) -> str:
        """Return the relative link from the requested page to the overview."""
        depth = request.rel_url.raw_path.count("/") - self._prefix.count("/") - 1
        return "../" * depth or "./"


async def health(_: web.Request) -> web.Response:
    """Report that the process is alive. Does not check the lake, because runbooks are needed while the lake is down."""
    return web.json_response({"live": True})


def _redirect(request: web.Request, link: str) -> web.HTTPFound:
    """Return a redirect to a relative link, which keeps the request's query."""
    query = request.rel_url.raw_query_string
    return web.HTTPFound(f"{link}{'&' if '?' in link else '?'}{query}" if query else link)


def _flag_of(request: web.Request) -> str | None:
    return request.match_info.get("flag") or request.query.get("flag")


def _overview_row(entry: CachedReadout, guard: FlagGuard) -> FlagRow:
    """Return a flag's row of the overview from its cached readout, or a placeholder if there is none."""
    error = str(entry.error) if entry.error else None
    if entry.value is not None:
        corrected = entry.value.corrected_source(guard)
        return replace(summarize(corrected.result) if corrected else entry.value.row, error=error)
    if error:
        return FlagRow(entry.flag_key, "unreadable", "Cannot be read", error=error)
    return FlagRow(entry.flag_key, "pending", "Computing…")


def _html_response(page: str, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
    return web.Response(body=page.encode(errors="replace"), status=status, content_type="text/html", charset="utf-8")


def _json_response(body: bytes, computed_at: datetime) -> web.Response:
    """Return cached JSON, with its age in seconds in the header `Age`."""
    age = max((datetime.now(UTC) - computed_at).total_seconds(), 0)
    return web.Response(body=body, content_type="application/json", headers={"Age": f"{age:.0f}"})
