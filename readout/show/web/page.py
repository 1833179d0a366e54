"""The readout as a page: one HTML file that needs no network and no script."""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from importlib.resources import files
from itertools import groupby
from typing import Final

from jinja2 import Environment
from markupsafe import Markup

from contracts.flags import ROUTE_DIMENSIONS
from readout.decide.explain import explanation, gate_words, questions, rollbacks, undecided
from readout.observed import INCIDENTS
from readout.result import BaseReadout, FullReadout, MetricRow
from readout.show import evidence_words, lineup, live_words, metric_words, release_words, undecided_words, words
from readout.show.headline import headline, ongoing_harm, step_headline
from readout.show.health_words import health_verdict, is_between_tests, is_stopped
from readout.show.interval_bars import MarginScale
from readout.show.web.axes import colors_of
from readout.show.web.links import with_links
from readout.show.web.model_health import health_section
from readout.show.web.over_time import effect_charts
from readout.show.web.plots import ReleasePlots
from readout.show.web.right_now import leading_charts, right_now_section
from readout.show.web.site import site_environment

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
    effects = [*effect_charts(readout)] if isinstance(readout, FullReadout) else []
    plots = ReleasePlots(readout, [effect.row.name for effect in effects]) if readout.timeline.days else None
    shows_test = compares or not is_between_tests(readout)
    variables: dict[str, object] = {
        **_header_variables(readout, shows_test=shows_test),
        **_live_sections(readout, shows_test=shows_test),
        "readout": readout,
        "root": home,
        "trace_url": trace_url,
        "kept_readouts": kept_readouts,
        "winning_test": kept_readouts[-1] if kept_readouts and readout.release and readout.release.win else None,
        "release_rows": _release_rows(readout),
        "earlier": _earlier_releases(readout, kept_readouts),
        "evidence_words": evidence_words,
        "words": words,
        "explanation": explanation,
        "metric_words": metric_words,
        "undecided_words": undecided_words,
        "undecided": undecided,
        "rollbacks": rollbacks,
        "questions": questions,
        "live_words": live_words,
        "release_words": release_words,
        "linked": partial(with_links, flag_key=readout.flag_key, home=home),
        "lineup": lineup.entries(readout),
        "colors": colors_of([*readout.units, *(row.name for row in readout.variations)]),
        "plots": plots,
        "effects": effects,
        "gate_words": gate_words,
        "gates": [(result, MarginScale(result.scores, result.scores)) for result in readout.gates],
    }
    if isinstance(readout, FullReadout):
        variables |= _comparison_variables(readout)
    return from_template("page.html" if shows_test else "between_tests.html", **variables)


def from_template(template: str, **values: object) -> str:
    """Render a template of this package with these values."""
    style = Markup(files(__package__).joinpath("page.css").read_text("utf-8"))  # noqa: S704 - our own file
    return _environment().get_template(template).render(style=style, **values)


@cache
def _environment() -> Environment:
    return site_environment().overlay(trim_blocks=True, lstrip_blocks=True)


def _header_variables(readout: BaseReadout, *, shows_test: bool) -> dict[str, object]:
    """Return the variables of `header.html`."""
    why, advice = words.advice(readout)
    harm = ongoing_harm(readout)
    has_nothing_to_stop = not shows_test and harm and readout.next_steps.keys().isdisjoint(harm.variations)
    return {
        "shows_test": shows_test,
        "headline": headline(readout),
        "step": step_headline(readout),
        "harm": harm,
        "health": health_verdict(readout),
        "action": None if has_nothing_to_stop else words.how_to_stop(readout),
        "why": why,
        "advice": advice,
    }


def _live_sections(readout: BaseReadout, *, shows_test: bool) -> dict[str, object]:
    """Return the sections about the last hour, and about the hour before a rollback."""
    activity, incident = readout.right_now, readout.before_rollback
    leading = leading_charts(readout)
    sections: dict[str, object] = {"right_now": "", "before_rollback": "", "shows_rollback": is_stopped(readout)}
    if activity and readout.model_health and health_verdict(readout) and not shows_test:
        sections["right_now"] = health_section(readout.model_health, activity, readout.now)
    elif activity:
        sections["right_now"] = right_now_section(activity, readout.now, readout.units, leading)

    if incident and incident.last_request:
        sections["before_rollback"] = right_now_section(
            incident, incident.last_request, readout.units, leading, is_live=False
        )
    return sections


def _release_rows(readout: BaseReadout) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Return the titles and texts about a release plan: those that need attention, and those that open on request.

    What the header has said about the next step is not repeated.
    """
    if readout.release is None:
        return [], []
    traffic = readout.release.traffic
    routine = set() if traffic and traffic.status == "differs" else {"Planned", "Observed"}
    said = f"{explanation.lead(readout)} {questions.refer_to_questions(readout)}".strip()
    shown_rows: list[tuple[str, str]] = []
    routine_rows: list[tuple[str, str]] = []
    for title, text in release_words.summary(readout.flag_key, readout.release):
        reasons, _, later_step = text.partition(" After that: ")
        is_repeated = later_step and reasons.removeprefix(f"{explanation.headline(readout)}. ") == said
        rows = routine_rows if title in routine else shown_rows
        rows.append(("Later", later_step) if is_repeated else (title, text))
    return shown_rows, routine_rows


def _earlier_releases(readout: BaseReadout, kept: Sequence[FullReadout | None]) -> evidence_words.ReleaseOverview:
    releases = readout.release.releases if readout.release else ()
    positions = [number for number, release in enumerate(releases) if release.experiment_key != readout.experiment_key]
    readouts = [kept[number] if kept else None for number in positions]
    return evidence_words.overview([releases[number] for number in positions], readouts)


def _comparison_variables(readout: FullReadout) -> dict[str, object]:
    """Return the template's variables for the sections that compare the variations."""
    settings = (name for route in readout.routes.variations.values() for name in route.settings)
    part_titles = _TITLES | {f"settings.{name}": name for name in settings}
    unequal_incidents = [check for check in readout.checks if not check.ok and check.name in INCIDENTS]
    rows, helpers = metric_words.main_rows(readout), metric_words.helper_rows(readout)
    return {
        "several": readout.has_several_candidates,
        "main_rows": rows,
        "helper_rows": helpers,
        "scale": MarginScale(rows, rows),
        "helper_scale": MarginScale(helpers, helpers) if helpers else None,
        "segments": [[*rows] for _, rows in groupby(readout.segments_by_metric, key=lambda row: row.name)],
        "segment_scale": MarginScale(readout.metrics, readout.segments_by_metric),
        "unchecked": [check for check in readout.checks if words.is_unchecked(readout, check)],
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
