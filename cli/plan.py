"""The command `evidence plan`."""

import json
import re
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.console import JsonOption, print_result, print_table
from cli.progress import delayed_progress
from contracts.durations import DAY, format_duration
from contracts.errors import SettingsError, UnknownFlag
from contracts.flags import Contract, load_contract
from contracts.metrics.intervals import SummaryStats
from contracts.metrics.margins import Margin
from contracts.text.formatting import amount, count_of, duration, in_unit, share
from pipeline.flag_files.directory import read_flag_files
from runtime.clock import Clock
from runtime.settings import load
from sinks.committing.lineage import LAKE_FILE
from sinks.storage import open_storage
from sinks.storage.paths import exists

if TYPE_CHECKING:
    from rich.console import RenderableType

    from readout.decide.plan import Bottleneck, PlannedMetric, PlanningInputs, SampleSizePlan
    from readout.observed import ObservedRelease
    from unit_metrics.tasks.engine import OpenEngine

_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]{1,12})?"
_PER_CENT: Final = re.compile(rf"({_NUMBER}) ?%")
_MEAN: Final = re.compile(rf"(-?{_NUMBER}) ?(?:±|\+-) ?({_NUMBER})")


def plan(
    flag: Annotated[str, typer.Argument(help="The key of the flag.")],
    detect: Annotated[
        str | None,
        typer.Option(
            metavar="CHANGE", help='The change to detect: "2 points", or 10%. Default: the metrics\' margins.'
        ),
    ] = None,
    baseline: Annotated[
        list[str] | None,
        typer.Option(
            metavar="VALUE",
            help="Control's value, if the lake has no data yet: 64% for the primary metric, corrected=11.4% for "
            "another metric, cost=0.02+-0.01 for a mean and its standard deviation. Repeat it for each metric.",
        ),
    ] = None,
    units_a_day: Annotated[
        float | None, typer.Option(min=1, help="New units per day. Default: the rate of the last week.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Estimate how many units and days a test needs to detect a change in each metric."""
    from readout.decide.plan import plan as compute_plan  # noqa: PLC0415 - loads NumPy

    change = _parse_change(detect) if detect else None
    contract, figures = _load_flag(flag)
    if contract.control is None or len(contract.variations) == 1 or not contract.all_metrics:
        raise SettingsError(f"{flag} has no metrics, or no variations to compare; see: evidence contracts check")
    control_units = figures.units.get(contract.control, 0)
    baselines = dict(_parse_baseline(text, contract, control_units) for text in baseline or ())
    figures = replace(
        figures, summaries={**figures.summaries, **baselines}, units_a_day=units_a_day or figures.units_a_day
    )
    if not figures.summaries:
        raise SettingsError(
            f"the lake has no figures of {flag} yet; give control's value, such as --baseline 64%, "
            "or first record your service's requests"
        )
    result = compute_plan(contract, figures, change)
    if change and not any(metric.change == change and metric.control is not None for metric in result.metrics):
        raise SettingsError("--detect in points applies to shares, and no metric is known to be one; write it as 10%")
    if as_json:
        metrics = [{**asdict(metric), "change": str(metric.change)} for metric in result.metrics]
        print_result(json.dumps({**asdict(result), "metrics": metrics}, ensure_ascii=False))
    else:
        print_table(_render(result, contract, figures))


def _load_flag(flag: str) -> tuple[Contract, PlanningInputs]:
    """Return the flag's contract, from its file or else from the lake, and the best figures that the lake has.

    Those are the test's so far, or else control's before it, or else those of the requests without a variation.
    """
    from operations.first_test import rehearse_unassigned  # noqa: PLC0415 - loads DuckDB
    from readout.decide.plan import PlanningInputs, planning_inputs  # noqa: PLC0415
    from readout.observe.rehearsal import rehearse  # noqa: PLC0415
    from unit_metrics.tasks.choice import engine_for  # noqa: PLC0415

    settings = load()
    files = read_flag_files(settings.flags).usable_contracts() if exists(settings.flags) else ()
    from_file = next((contract for contract in files if contract.flag_key == flag), None)
    has_lake = open_storage(settings.lake).exists(LAKE_FILE)
    engine = engine_for(settings.dask_scheduler)
    observed = _observe(settings.lake, flag, engine) if has_lake else None

    if from_file:
        contract = from_file
    elif observed:
        contract = load_contract(observed.plan.text if observed.plan else observed.contract, f"{flag}.yaml")
    else:
        raise UnknownFlag(
            f"neither {settings.flags} nor the lake has the flag {flag}; see EVIDENCE_FLAGS and EVIDENCE_LAKE"
        )

    figures = planning_inputs(observed) if observed else PlanningInputs({}, {}, None)
    has_begun = figures.summaries or any(figures.units.values())
    if has_begun or not (has_lake and contract.control and contract.all_metrics):
        return contract, figures

    rehearsed = rehearse(settings.lake, contract, engine) if observed else None
    if rehearsed is None and from_file:
        rehearsed = rehearse_unassigned(settings, contract, Clock().now())
    return contract, rehearsed or figures


def _observe(lake: str, flag: str, engine: OpenEngine) -> ObservedRelease | None:
    """Return the statistics of the flag's newest experiment; None if no worker has read the flag's file."""
    from readout.observe.lake import observe  # noqa: PLC0415 - loads DuckDB

    with suppress(UnknownFlag), delayed_progress() as progress:
        return observe(lake, flag, datetime.now(UTC), open_engine=engine, progress=progress)
    return None


def _parse_change(text: str) -> Margin:
    """Parse --detect: "2 points" is an absolute change of 0.02, and "10%" is relative to control."""
    value, is_points = re.subn(r" ?points?$", "%", text.strip())
    try:
        return replace(Margin.of(value), is_relative=not is_points)
    except ValueError:
        raise SettingsError(
            f'--detect {text[:64]}: write it as "2 points" of a proportion, or 10% of control'
        ) from None


def _parse_baseline(text: str, contract: Contract, units: int) -> tuple[str, SummaryStats]:
    """Parse --baseline into a metric's name and statistics. Assumes that all `units` have a value."""
    name, _, value = text.rpartition("=")
    if name:
        matches = (metric for metric in contract.all_metrics if metric.name == name)
    else:
        matches = (metric for metric in contract.all_metrics if metric.role == "primary")
    metric = next(matches, None)
    if metric is None:
        names = ", ".join(metric.name for metric in contract.all_metrics)
        raise SettingsError(
            f"--baseline {text[:64]}: name a metric, such as {names.split(', ')[0]}=64%; there are: {names}"
        )
    share = _PER_CENT.fullmatch(value.strip())
    mean = _MEAN.fullmatch(value.strip())
    if metric.kind != "quantile" and not metric.measured_in and share and float(share[1]) <= 100:  # noqa: PLR2004 - per cent
        rate = float(share[1]) / 100
        return metric.name, SummaryStats(units, rate, rate * (1 - rate))
    if metric.kind in {"mean", "ratio"} and mean:
        return metric.name, SummaryStats(units, float(mean[1]), float(mean[2]) ** 2)
    needs = {"proportion": "a share such as 64%", "quantile": "the figures of a lake"}
    need = needs.get(metric.kind, "its standard deviation, such as 0.02+-0.01")
    raise SettingsError(f"--baseline {text[:64]}: {metric.name} is a {metric.kind}; it needs {need}")


def _render(result: SampleSizePlan, contract: Contract, figures: PlanningInputs) -> RenderableType:
    from rich.console import Group  # noqa: PLC0415 - takes 40 ms
    from rich.text import Text  # noqa: PLC0415

    from readout.decide.history_words import suggest_history  # noqa: PLC0415
    from readout.format import count_units, join_names, label, metric_label, unit_name  # noqa: PLC0415
    from readout.show.terminal_tables import make_table  # noqa: PLC0415

    units = unit_name(contract.assignment_unit)
    rate = f", {result.units_a_day:,.0f} per day" if result.units_a_day else ""
    table = make_table("", "control", "to detect", units, "days", *(["MDE today"] if result.units else []))
    measured_in = {metric.name: metric.measured_in for metric in contract.all_metrics}
    for metric in result.metrics:
        unit = measured_in[metric.name]
        table.add_row(
            Text(metric_label(contract.metric(metric.name))),
            Text(_format_value(metric.control, metric, unit)),
            Text(_format_difference(metric.change.amount, metric, unit)),
            f"{metric.units:,}" if metric.units else "–",
            f"{metric.days:,}" if metric.days else "–",
            *([Text(_format_difference(metric.today, metric, unit))] if result.units else []),
            style="bold" if result.bottleneck and metric.name == result.bottleneck.name else "",
        )
    lines = _describe_bottleneck(result.bottleneck) if result.bottleneck else []
    lines += _describe_duration(result, contract)
    lines += _describe_hopeless(result, contract)
    lines += _describe_inputs(result, figures)
    lines += filter(None, [suggest_history(metric for metric in contract.all_metrics if metric.role != "other")])
    if growing := [label(metric.name).lower() for metric in contract.all_metrics if metric.window.counts_later_visits]:
        lines.append(f"Later visits will lower the figures for {join_names(growing)}.")
    if unknown := [label(metric.name).lower() for metric in result.metrics if metric.control is None]:
        lines.append(
            f"Control has no events or values of {join_names(unknown)} yet. "
            "Add --baseline; quantiles need the figures of a lake."
        )
    if unreachable := [
        label(metric.name).lower() for metric in result.metrics if metric.control is not None and not metric.units
    ]:
        lines.append(
            f"No test gets enough new units for {join_names(unreachable)}: "
            "choose a larger change, or a change in points."
        )
    lines.append("These sizes give about 50% power in the sequential test; 80% power takes about 1.7 times the units.")
    if result.units:
        lines.append("MDE today is the minimum detectable effect with the units so far.")
    if not result.units_a_day:
        lines.append("For the number of days, add --units-a-day.")
    head = Text.assemble(
        (result.flag_key, "bold"), f"  {count_units(result.units, contract.assignment_unit)} so far{rate}\n"
    )
    return Group(head, table, Text("\n" + "\n".join(lines)))


def _describe_inputs(result: SampleSizePlan, figures: PlanningInputs) -> list[str]:
    from readout.format import join_names, plain  # noqa: PLC0415 - loads NumPy

    split = join_names(f"{share(part)} {name}" for name, part in result.shares.items())
    lines = [f"The test's split is taken to be {split}."]
    if figures.rehearsed_days is not None:
        days = duration(figures.rehearsed_days * DAY)
        lines.append(f"The figures are from the last {days} of {figures.rehearsed_on}.")
    if figures.with_history:
        lines.append(
            f"The units' history (CUPED) has lowered the figures for {join_names(map(plain, figures.with_history))}."
        )
    return lines


def _describe_hopeless(result: SampleSizePlan, contract: Contract) -> list[str]:
    """Name each guardrail that would need over a year."""
    from readout.format import plain  # noqa: PLC0415 - loads NumPy
    from readout.thresholds import MAX_FORECAST_DAYS  # noqa: PLC0415

    return [
        f"The guardrail {plain(metric.name)} is hopeless at this traffic: widen its margin, or only report it."
        for metric in result.metrics
        if contract.metric(metric.name).role == "guardrail" and (metric.days or 0) > MAX_FORECAST_DAYS
    ]


def _describe_duration(result: SampleSizePlan, contract: Contract) -> list[str]:
    """Say how long a release plan takes with its canary, and whether its test is long enough."""
    if contract.plan is None or result.canary_days is None or result.total_days is None:
        return []
    lines = [
        f"The release takes about {count_of(result.total_days, 'day')}, {result.canary_days} of them for the canary."
    ]
    if contract.plan.test and (result.total_days - result.canary_days) * DAY > contract.plan.test:
        length = format_duration(contract.plan.test)
        lines.append(f"But its test ends after {length}; lengthen release.test, or settle for a larger change.")
    return lines


def _describe_bottleneck(bottleneck: Bottleneck) -> list[str]:
    from readout.format import label, plain  # noqa: PLC0415 - loads NumPy

    name = f"The guardrail {plain(bottleneck.name)}" if bottleneck.role == "guardrail" else label(bottleneck.name)
    line = f"{name} takes longest."
    if bottleneck.minimum_units:
        line += f" To wait for all metrics that decide, set minimumUnits: {bottleneck.minimum_units}"
    return [line, bottleneck.remedy] if bottleneck.remedy else [line]


def _format_value(value: float | None, metric: PlannedMetric, unit: str | None) -> str:
    """Return a value of a metric with its unit of measurement."""
    text = amount(value, "proportion" if metric.is_share else metric.kind)
    return text if value is None or metric.is_share else in_unit(text, unit)


def _format_difference(change: float | None, metric: PlannedMetric, unit: str | None) -> str:
    """Return a change in points or per cent, or else in the metric's own unit."""
    if metric.change.is_relative:
        return amount(change, "relative")
    return amount(change, "points") if metric.is_share else _format_value(change, metric, unit)
