"""Renders the pages that only `evidence serve` has. All their links are relative, so any path prefix works."""

import re
import shlex
from datetime import datetime
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from contracts.text.formatting import amount, count_of
from contracts.times import to_datetime
from readout import format as figures
from readout.show.live_words import ago
from readout.show.web.links import with_links
from sinks.pipeline_health import PipelineProblem

_AGE: Final = "<!-- age -->"
"""Where `layout.html` shows the age of a page."""

_PIPELINE_PROBLEM: Final = re.compile(r'<aside id="pipeline-problem".*?</aside>', re.DOTALL)

_TAKEN_PATHS: Final = frozenset({"healthz", ".", ".."})

REFRESH_SCRIPT: Final = files(__package__).joinpath("refresh.js").read_text("utf-8")


class PageAge(NamedTuple):
    """How old a cached page is, and what its refresh is doing."""

    computed_at: datetime
    unchanged_at: datetime | None = None
    """When the last refresh has found nothing new."""
    refreshing_since: datetime | None = None
    error: Exception | None = None
    """Why the last refresh has failed."""
    has_live_section: bool = False
    """Whether the last hour, in "Right now" or in the model's health, is newer than the rest of the page."""
    has_old_state: bool = False
    """Whether the page predates a signal, a release step or an edit of the flag file."""
    newer_file: str | None = None
    """A flag file on the server that is newer than the lake's version, which the page uses."""


def render(template: str, root: str, **values: object) -> str:
    """Render a template with these values; `root` is the relative link from the page to the overview."""
    return site_environment().get_template(template).render(root=root, **values)


def with_age(page: str, age: PageAge, now: datetime) -> str:
    """Return a cached page with a note on its age and its refresh."""
    return page.replace(_AGE, render("age.html", "", age=age, now=now), 1)


def with_pipeline_problem(page: str, problem: PipelineProblem | None, root: str) -> str:
    """Return a cached page with the present warning that flags are not guarded, if any."""
    return _PIPELINE_PROBLEM.sub(lambda _: render("pipeline_problem.html", root, problem=problem), page, count=1)


def with_refresh(page: str, interval_s: float) -> str:
    """Return a page that refreshes itself: in place, or by reloading if scripts are disabled."""
    script = f'<script data-refresh="{interval_s:g}">{REFRESH_SCRIPT}</script>'
    fallback = f'<noscript><meta http-equiv="refresh" content="{interval_s:g}"></noscript>'
    return page.replace("</head>", f"{script}{fallback}</head>", 1)


def path_segment(name: str) -> str:
    """Return a name as one segment of a URL."""
    return quote(name, safe="")


def flag_link(flag_key: str, experiment: str | None = None) -> str:
    """Return the link to a flag's page, or that of one of its experiments, relative to the overview."""
    path, query = ("", {"flag": flag_key}) if flag_key in _TAKEN_PATHS else (path_segment(flag_key), {})
    if experiment:
        query["experiment"] = experiment
    return f"{path}?{urlencode(query)}" if query else path


def breakable(name: str) -> Markup:
    """Return a name as HTML whose lines break between its words, as after `support_` in `support_answer`."""
    return Markup("<wbr>").join(re.split(r"(?<=[_.])(?=[^\W_])", name))


@cache
def site_environment() -> Environment:
    """Return the Jinja environment of the site, with its style sheets and the filters that its templates use."""
    loader = PackageLoader(__package__, "")
    environment = Environment(loader=loader, autoescape=True, undefined=StrictUndefined, auto_reload=False)
    style = "".join(files(__package__).joinpath(name).read_text("utf-8") for name in ("page.css", "site.css"))
    environment.globals.update(style=Markup(style), figures=figures, to_datetime=to_datetime)  # noqa: S704 - our own files
    environment.filters.update(
        amount=amount, count_of=count_of, segment=path_segment, ago=ago, shell=shlex.quote, thousands="{:,}".format
    )
    environment.filters.update(flag_link=flag_link, breakable=breakable, visible=figures.with_visible_spaces)
    environment.filters.update(with_code=with_links)
    return environment
