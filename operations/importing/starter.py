"""Writes a first flag file from what imported data contains."""

import io
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ruamel.yaml import YAML

from contracts.durations import parse_duration
from contracts.errors import SettingsError
from contracts.flag_files import Goal
from contracts.flags import Contract, load_contract
from contracts.limits import QUOTED_LENGTH
from contracts.lookalikes import hidden_in_name
from contracts.text import elapsed, shortened
from operations.importing.columns import snake_case
from sinks.files.text import cite

MOST_VARIATIONS: Final = 20

_WINDOWS: Final = ("1h", "24h", "7d", "30d", "90d")
_CONTROL: Final = re.compile(r".*(control|baseline).*|ctrl|default|original|current|old|off|false|no", re.IGNORECASE)
_GOALS: Final[tuple[tuple[str, Goal], ...]] = (
    ("(re)?solved|success|conver[ts][ei]|retention|retained|correct(_|$)|accept|purchas|click|helpful", "increase"),
    ("rating|score|revenue|csat|throughput|per_s", "increase"),
    ("cost|latency|ttft|duration|time|ms$|error|fail|refund|churn|escalat|reopen|correction|unsafe|tokens", "decrease"),
)
"""Beginnings of words in a metric's name; the first match counts."""

_ADDS_UP: Final = re.compile("cost|revenue|amount|tokens$")
_HEADER: Final = "# Written by `evidence import`. Check the control, and each metric's goal; see docs/flag-files.md.\n"


@dataclass(slots=True)
class Profile:
    """What the data of one flag contains."""

    variations: set[str] = field(default_factory=set)
    is_binary: dict[tuple[str, str], bool] = field(default_factory=dict)
    """By event and field: whether all values are 0 or 1."""
    span: int = 0
    """The longest time between the first and last event of a unit, in µs."""
    experiment_key: str | None = None

    def note_field(self, event: str, name: str, *, is_binary: bool) -> None:
        self.is_binary[event, name] = is_binary and self.is_binary.get((event, name), True)


@dataclass(frozen=True, slots=True)
class Choices:
    """What the user has said about the test."""

    control: str | None = None
    metrics: Mapping[str, Goal | None] = field(default_factory=dict)
    """By field; the first one is primary."""
    attributes: tuple[str, ...] = ()


def starter_contract(flag_key: str, profile: Profile, choices: Choices, directory: Path) -> Contract:
    """Return a contract for a new file in the directory, without writing it."""
    variations = sorted(name for name in profile.variations if not hidden_in_name(name))  # those are bad rows
    if not 1 < len(variations) <= MOST_VARIATIONS:
        found = shortened(", ".join(variations), QUOTED_LENGTH) or "none"
        raise SettingsError(
            f"a test needs 2 to {MOST_VARIATIONS} variations, and the data has {found}; check --variation"
        )

    control = choices.control or next(filter(_CONTROL.fullmatch, variations), variations[0])
    if control not in variations:
        raise SettingsError(f"--control {control} is not a variation; use one of {', '.join(map(cite, variations))}")

    experiment: dict[str, Any] = {"key": profile.experiment_key or f"{flag_key}_test", "control": control}
    if choices.attributes:
        experiment["attributes"] = [*choices.attributes]
    experiment |= _metrics(profile, choices)
    flag = {"key": flag_key, "type": "json", "variations": {name: {} for name in variations}}

    text = io.StringIO()
    yaml = YAML()
    yaml.default_flow_style = None
    yaml.width = 1_000
    yaml.dump({"flag": flag, "experiment": experiment}, text)
    file = directory / f"{snake_case(flag_key) or 'flag'}.yaml"
    if file.exists():
        raise SettingsError(f"{file} is another flag's file; choose a different --flag")
    return load_contract(_HEADER + text.getvalue(), str(file), is_new=True)


def save(contract: Contract) -> str:
    """Write the file of a starter contract, and say what it assumes."""
    file = Path(contract.file)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(contract.text, encoding="utf-8")
    except OSError as error:
        raise SettingsError(f"cannot write {file}: {error.strerror}; set EVIDENCE_FLAGS to another folder") from None

    others = ", ".join(name for name in contract.variations if name != contract.control)
    lines = [
        f"Wrote {file}. If an assumption is wrong, edit it and import again:",
        f"  compare {others} with {contract.control}, over {elapsed(contract.window_us)} from each unit's first row",
    ]
    roles = {"primary": "primary metric", "guardrail": "guardrail", "other": "reported only"}
    for metric in contract.fact_metrics:
        lines.append(f"  {metric.name} should {metric.goal} ({roles[metric.role]}; {metric.aggregate} per unit)")  # noqa: PERF401
    return "\n".join(lines)


def _metrics(profile: Profile, choices: Choices) -> dict[str, Any]:
    """Define the metrics. One whose direction is unknown is no guardrail."""
    window = next((window for window in _WINDOWS if parse_duration(window) > profile.span), _WINDOWS[-1])
    metrics: dict[str, object] = {}
    guardrails = []
    for (event, title), goal in _choose_fields(profile, choices).items():
        name = snake_case(title)
        if name in metrics:
            name = f"{snake_case(event)}_{name}"

        shape = {"kind": "mean", "aggregate": "sum" if _ADDS_UP.search(name) else "mean"}
        if profile.is_binary[event, title]:
            shape = {"kind": "proportion", "aggregate": "any"}
        if goal and metrics:
            guardrails.append(name)
        metrics[name] = {"event": event, "field": title, **shape, "window": window, "goal": goal or "increase"}

    if not metrics:
        raise SettingsError("the data has no numbers to compare; name a column with --metric")
    return {"metrics": metrics, "primaryMetric": next(iter(metrics)), "guardrailMetrics": guardrails}


def _choose_fields(profile: Profile, choices: Choices) -> dict[tuple[str, str], Goal | None]:
    """Return the fields to compare with their goals, the primary one first: by default, a kind of success."""
    goals = {key: _usual_goal(key[1]) for key in profile.is_binary}
    if not choices.metrics:
        order = sorted(
            goals, key=lambda key: (goals[key] != "increase", not profile.is_binary[key], goals[key] is None)
        )
        return {key: goals[key] for key in order}

    chosen = {}
    for title, goal in choices.metrics.items():
        keys = [key for key in goals if snake_case(key[1]) == snake_case(title)]
        if not keys:
            raise SettingsError(f"--metric {title} is not in the data; check its name")
        chosen[keys[0]] = goal or goals[keys[0]]
    return chosen


def _usual_goal(title: str) -> Goal | None:
    return next((goal for words, goal in _GOALS if re.search(f"(^|_)({words})", snake_case(title))), None)
