"""The command `evidence plan`."""

import json
import re
from dataclasses import asdict, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.console import JsonOption, print_table, say
from contracts.comparison import Arm
from contracts.errors import LakeError, SettingsError, UnknownFlag
from contracts.figures import amount, in_unit
from contracts.flags import Contract, load_contract
from contracts.margins import Margin
from pipeline.flag_directory import contracts_at
from pipeline.runtime.settings import load

if TYPE_CHECKING:
    from rich.console import RenderableType

    from readout.plan import Figures, Plan, PlannedMetric

_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]{1,12})?"
_PER_CENT: Final = re.compile(rf"({_NUMBER}) ?%")
_MEAN: Final = re.compile(rf"(-?{_NUMBER}) ?(?:±|\+-) ?({_NUMBER})")


def plan(
    flag: Annotated[str, typer.Argument(help="The key of the flag.")],
    detect: Annotated[
        str | None,
        typer.Option(metavar="CHANGE", help='The change to show: "2 points", or 10%. Default: the metrics\' margins.'),
    ] = None,
    baseline: Annotated[
        list[str] | None,
        typer.Option(
            metavar="VALUE",
            help="What control has, where the lake has no figures: 64% for the primary metric, corrected=11.4% for "
            "another, cost=0.02+-0.01 for a mean and its standard deviation. Repeat it for each metric.",
        ),
    ] = None,
    units_a_day: Annotated[
        float | None, typer.Option(min=1, help="Units that come in a day. Default: as in the last week.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Say how many units and days a test takes until each metric can show a change."""
    from readout.plan import plan as planned  # noqa: PLC0415 - loads NumPy

    change = _change(detect) if detect else None
    contract, figures = _known(flag)
    if contract.control is None or len(contract.variations) == 1 or not contract.all_metrics:
        raise SettingsError(f"{flag} has no metrics, or no variations to compare; see: evidence contracts check")
    so_far = figures.units.get(contract.control, 0)
    given = dict(_baseline(text, contract, so_far) for text in baseline or ())
    figures = replace(figures, arms={**figures.arms, **given}, units_a_day=units_a_day or figures.units_a_day)
    if not figures.arms:
        raise SettingsError(f"the lake has no figures of {flag} yet; say what control has, such as --baseline 64%")
    found = planned(contract, figures, change)
    if as_json:
        metrics = [{**asdict(metric), "change": str(metric.change)} for metric in found.metrics]
        say(json.dumps({**asdict(found), "metrics": metrics}, ensure_ascii=False))
    else:
        print_table(_rendered(found, contract))


def _known(flag: str) -> "tuple[Contract, Figures]":
    """Return the flag file, or else the contract in the lake, and what the lake knows of the test so far."""
    from readout.lake import observe  # noqa: PLC0415 - loads DuckDB
    from readout.plan import Figures, figures_of  # noqa: PLC0415

    settings = load()
    files = contracts_at(settings.flags) if settings.flags.exists() else ()
    contract = next((each for each in files if each.flag_key == flag), None)
    try:
        observed = observe(settings.lake, flag, datetime.now(UTC))
    except (LakeError, UnknownFlag) as error:
        if not isinstance(error, UnknownFlag) and not isinstance(error.__cause__, FileNotFoundError):
            raise
        if contract is None:
            raise UnknownFlag(
                f"neither {settings.flags} nor the lake has the flag {flag}; see EVIDENCE_FLAGS and EVIDENCE_LAKE"
            ) from None
        return contract, Figures({}, {}, None)
    return contract or load_contract(observed.contract, f"{flag}.yaml"), figures_of(observed)


def _change(text: str) -> Margin:
    """Return the change; a point of a proportion is a per cent that is no share of control."""
    value, is_points = re.subn(r" ?points?$", "%", text.strip())
    try:
        return replace(Margin.of(value), is_relative=not is_points)
    except ValueError:
        raise SettingsError(
            f'--detect {text[:64]}: write it as "2 points" of a proportion, or 10% of control'
        ) from None


def _baseline(text: str, contract: Contract, units: int) -> tuple[str, Arm]:
    """Return the metric that a baseline is about, and its statistics, as if all `units` so far had had a value."""
    name, _, value = text.rpartition("=")
    metric = next(
        (each for each in contract.all_metrics if each.name == name or (not name and each.role == "primary")), None
    )
    if metric is None:
        known = ", ".join(each.name for each in contract.all_metrics)
        raise SettingsError(
            f"--baseline {text[:64]}: name a metric, such as {known.split(', ')[0]}=64%; there are: {known}"
        )
    share, mean = _PER_CENT.fullmatch(value.strip()), _MEAN.fullmatch(value.strip())
    if metric.kind == "proportion" and share and float(share[1]) <= 100:  # noqa: PLR2004 - per cent
        yes = float(share[1]) / 100
        return metric.name, Arm(units, yes, yes * (1 - yes))
    if metric.kind in {"mean", "ratio"} and mean:
        return metric.name, Arm(units, float(mean[1]), float(mean[2]) ** 2)
    needs = {"proportion": "a share such as 64%", "quantile": "the figures of a lake"}
    need = needs.get(metric.kind, "its standard deviation, such as 0.02+-0.01")
    raise SettingsError(f"--baseline {text[:64]}: {metric.name} is a {metric.kind}; it needs {need}")


def _rendered(found: "Plan", contract: Contract) -> "RenderableType":
    from rich.console import Group  # noqa: PLC0415 - takes 40 ms
    from rich.text import Text  # noqa: PLC0415

    from readout.format import label, listed, unit_name  # noqa: PLC0415
    from readout.terminal import framed  # noqa: PLC0415

    units = unit_name(contract.assignment_unit)
    rate = f", {found.units_a_day:,.0f} per day" if found.units_a_day else ""
    table = framed("", "control", "change", units, "days", *(["shown today"] if found.units else []))
    measured_in = {metric.name: metric.measured_in for metric in contract.all_metrics}
    for metric in found.metrics:
        unit = measured_in[metric.name]
        table.add_row(
            Text(label(metric.name, metric.quantile)),
            Text(_value(metric.control, metric, unit)),
            Text(_difference(metric.change.amount, metric, unit)),
            f"{metric.units:,}" if metric.units else "–",
            f"{metric.days:,}" if metric.days else "–",
            *([Text(_difference(metric.today, metric, unit))] if found.units else []),
            style="bold" if metric.name == found.slowest else "",
        )
    lines = []
    if found.slowest:
        lines.append(
            f"{label(found.slowest)} takes longest. To wait for all metrics, set minimumUnits: {found.minimum_units}"
        )
    if unknown := [label(metric.name).lower() for metric in found.metrics if metric.control is None]:
        lines.append(f"Unknown in control: {listed(unknown)}. Add --baseline; quantiles need the figures of a lake.")
    if never := [label(each.name).lower() for each in found.metrics if each.control is not None and not each.units]:
        lines.append(f"No test gets enough new units for {listed(never)}: choose a larger change, or one in points.")
    if not found.units_a_day:
        lines.append("For the number of days, add --units-a-day.")
    head = Text.assemble((found.flag_key, "bold"), f"  {found.units:,} {units} so far{rate}\n")
    return Group(head, table, Text("\n" + "\n".join(lines)))


def _value(value: float | None, metric: "PlannedMetric", unit: str | None) -> str:
    """Return a value of a metric with its unit of measurement."""
    written = amount(value, metric.kind)
    return written if value is None or metric.kind == "proportion" else in_unit(written, unit)


def _difference(change: float | None, metric: "PlannedMetric", unit: str | None) -> str:
    """Return a change in points or per cent, or else in the metric's own unit."""
    if metric.change.is_relative:
        return amount(change, "relative")
    return amount(change, "points") if metric.kind == "proportion" else _value(change, metric, unit)
