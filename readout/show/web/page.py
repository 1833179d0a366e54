"""The readout as a page: one HTML file that needs no network and no script."""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from importlib.resources import files
from itertools import groupby
from typing import Final

from jinja2 import Environment, FunctionLoader, StrictUndefined
from markupsafe import Markup

from contracts.flags import ROUTE_DIMENSIONS
from contracts.formatting import count_of, noun_for
from readout import format as figures
from readout.decide.explain import explanation, gate_words, rollbacks, undecided
from readout.observed import INCIDENTS
from readout.result import BaseReadout, FullReadout, MetricRow
from readout.show import evidence_words, lineup, live_words, metric_words, release_words, undecided_words, words
from readout.show.health_words import health_verdict, is_between_tests, is_stopped
from readout.show.interval_bars import MarginScale
from readout.show.web.axes import TimePlot, colors_of
from readout.show.web.links import with_links
from readout.show.web.model_health import health_section
from readout.show.web.plots import ReleasePlots
from readout.show.web.right_now import right_now_section

_TITLES: Final = dict(zip(ROUTE_DIMENSIONS, ("Model", "Prompt", "Retrieval"), strict=True))


def page(
    readout: BaseReadout,
    home: str | None = None,
    trace_url: str | None = None,
    kept_readouts: Sequence[FullReadout | None] = (),
    *,
    compares: bool = False,
) -> str:
    """Return the page of a readout. Between tests, it is about the model's health, unless `compares` is set.

    `home` is the address of the list of all flags, and `trace_url` the pattern for the address of a trace.
    `kept_readouts` has the figures of each release of the flag's plan.
    """
    why, advice = words.advice(readout)
    plots = ReleasePlots(readout) if readout.timeline.days else None
    variables: dict[str, object] = {
        "readout": readout,
        "root": home,
        "trace_url": trace_url,
        "kept_readouts": kept_readouts,
        "earlier": _earlier_releases(readout, kept_readouts),
        "evidence_words": evidence_words,
        "words": words,
        "explanation": explanation,
        "metric_words": metric_words,
        "undecided_words": undecided_words,
        "undecided": undecided,
        "rollbacks": rollbacks,
        "live_words": live_words,
        "release_words": release_words,
        "right_now": right_now_section(readout.right_now, readout.as_of, readout.units) if readout.right_now else "",
        "linked": partial(with_links, flag_key=readout.flag_key, home=home),
        "lineup": lineup.entries(readout),
        "colors": colors_of([*readout.units, *(row.name for row in readout.variations)]),
        "why": why,
        "advice": advice,
        "plots": plots,
        "gate_words": gate_words,
        "gates": [(result, MarginScale(result.scores, result.scores)) for result in readout.gates],
    }
    if isinstance(readout, FullReadout):
        variables |= _comparison_variables(readout, plots)
    if is_between_tests(readout) and not compares:
        return from_template("between_tests.html", **variables | _health_variables(readout))
    return from_template("page.html", **variables)


def from_template(template: str, **values: object) -> str:
    """Render a template of this package with these values."""
    style = Markup(_read_resource("page.css"))  # noqa: S704 - our own file
    return _environment().get_template(template).render(style=style, figures=figures, **values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=FunctionLoader(_read_resource),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(count_of=count_of, noun_for=noun_for)
    return environment


def _read_resource(name: str) -> str:
    return files(__package__).joinpath(name).read_text("utf-8")


def _health_variables(readout: BaseReadout) -> dict[str, object]:
    """Return the variables of the page between tests. All signals of a stopped variation are one incident."""
    verdict = health_verdict(readout)
    has_other_news = verdict and (verdict.status == "unusual" or readout.ended)
    leads_with_stop = is_stopped(readout) and not has_other_news
    stopped = rollbacks.stopped_variations(readout)

    variables: dict[str, object] = {
        "verdict": verdict,
        "leads_with_stop": leads_with_stop,
        "headline": verdict.headline if verdict and not leads_with_stop else explanation.headline(readout),
        "other_signals": [signal for _, signal in words.recent_signals(readout) if signal.variation not in stopped],
    }
    if verdict and readout.model_health and readout.right_now:
        variables["right_now"] = health_section(readout.model_health, readout.right_now, readout.as_of)
    return variables


def _earlier_releases(readout: BaseReadout, kept: Sequence[FullReadout | None]) -> evidence_words.ReleaseOverview:
    releases = readout.release.releases if readout.release else ()
    positions = [number for number, release in enumerate(releases) if release.experiment_key != readout.experiment_key]
    readouts = [kept[number] if kept else None for number in positions]
    return evidence_words.overview([releases[number] for number in positions], readouts)


def _comparison_variables(readout: FullReadout, plots: ReleasePlots | None) -> dict[str, object]:
    """Return the template's variables for the sections that compare the variations."""
    settings = (name for route in readout.routes.variations.values() for name in route.settings)
    part_titles = _TITLES | {f"settings.{name}": name for name in settings}
    unequal_incidents = [check for check in readout.checks if not check.ok and check.name in INCIDENTS]
    return {
        "several": len(readout.proposals) > 1,
        "metrics": [[*rows] for _, rows in groupby(readout.metrics, key=lambda row: row.name)],
        "scale": MarginScale(readout.metrics, readout.metrics),
        "segment_scale": MarginScale(readout.metrics, readout.segments),
        "effects": [*_effect_plots(readout, plots)] if plots and readout.compared_state != "internal" else [],
        "unequal": [words.CHECKS[check.name].lower() for check in unequal_incidents],
        "changed_verdict": next(_verdicts_changed_by_incidents(readout), None),
        "route_parts": part_titles,
        "differing_parts": [part_titles[part] for part in readout.routes.differing],
    }


def _verdicts_changed_by_incidents(readout: FullReadout) -> Iterator[tuple[MetricRow, MetricRow]]:
    """Yield the first metric's row for all units and for the units without incidents, if their verdicts differ."""
    rows = {(row.name, row.variation): row for row in readout.metrics}
    for clean in readout.clean:
        row = rows[clean.name, clean.variation]
        if row.verdict != clean.verdict and clean.effect is not None:
            yield row, clean


def _effect_plots(readout: FullReadout, plots: ReleasePlots) -> Iterator[TimePlot]:
    """Yield for each metric and candidate a chart of how the effect has developed."""
    rows = {(row.name, row.variation): row for row in readout.metrics}
    for trend in readout.trend:
        if plot := plots.effect(trend, rows[trend.name, trend.variation]):
            yield plot
