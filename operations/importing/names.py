"""Infers meaning from the names of columns and variations. A name must be unambiguous: `cost` is, `score` is not.

The user is asked about every name that is not listed here, so these lists only save typing.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from contracts.flag_files.fields import Goal
from contracts.wire.column_names import leaf_name, snake_case
from operations.importing.choices import ColumnRole, UnitAggregate

CERTAIN_ROLES: Final[Mapping[ColumnRole, tuple[str, ...]]] = {
    "unit": (
        "unit(_?id)?",
        "(conversation|ticket|chat|thread)(_?id)?",
        "(user|customer|account|visitor)(_?id)?|uid",
        "session(_?id)?",
        "((request|call|trace)_?)?id",
    ),
    "variation": ("(variation|variant)(_name|_id|_key)?", "arm|treatment|(ab|test|experiment)_group"),
    "time": (
        "(event_)?time_?stamp|(event_|date_?|start_)?time|ts|at|(exposed|exposure|assigned|assignment)_(at|time|timestamp|date)",
        "\\w+_(at|time|timestamp)|created",
        "(\\w+_)?date|day|hour|week",
    ),
    "model": ("model(_name|_route)?",),
    "failed": ("(is_)?failed|error(_code|_type|_message)?",),
    "request": (),  # `request_id` is often a provider's ID of each call, so only the option names this column
}
"""Patterns for column names in snake case, the most specific first."""

MAYBE_VARIATION: Final = ("(\\w+_)?group", "model(_name|_route)?", "provider|(\\w+_)?version|bucket|condition")
STATUS: Final = re.compile(r"((call|request|response|http)_)?status(_code)?|response_code")
EXPERIMENT: Final = re.compile(r"(experiment|exp|ab_test|(feature_)?flag)(_?(id|key|name))?|(test|feature)_(key|name)")
IDENTIFIER: Final = re.compile(r"|(\w+_)?(uu)?id|index(_level_\d+)?|unnamed_\d+|\w+_at|time|day")
COUNT_OF_UNITS: Final = re.compile(r"n|count|((n|num|total|unique)_)?(impression|user|visitor|session|unit|sample)s")

NO_FAILURE: Final = "0|false|f|no|n|none|na|n/a|nil|ok|success|successful|succeeded|completed?|2[0-9][0-9]"
FAILURE: Final = "fail|failed|failure|error|errored|time_?out|timed_out|rate_limited|[45][0-9][0-9]"

_CONTROL: Final = re.compile(
    r"(.+_)?(control|ctrl|baseline)(_.+)?|holdout|original|production|prod|current|old|default"
)
_SWITCHES: Final = {"off": "on", "false": "true", "no": "yes", "0": "1", "disabled": "enabled"}

_VERDICTS: Final = (
    ("pass", "fail"),
    ("passed", "failed"),
    ("success", "failure"),
    ("success", "fail"),
    ("correct", "incorrect"),
    ("good", "bad"),
    ("thumbs_up", "thumbs_down"),
)
_ANSWERS: Final = (("yes", "no"), ("y", "n"), ("true", "false"), ("on", "off"), ("up", "down"))


class MetricDefaults(NamedTuple):
    """The goal and aggregate that the name of a metric implies."""

    goal: Goal | None = None
    aggregate: UnitAggregate | None = None


_DEFAULTS_BY_NAME: Final[Mapping[str, MetricDefaults]] = {
    "(re)?solved|converted|conversion|purchased|retained": MetricDefaults("increase", "any"),
    "success|successful|succeeded|correct|accepted|clicked|helpful|pass|passed|thumbs_up": MetricDefaults("increase"),
    "retention|accuracy|rating|csat": MetricDefaults("increase", "mean"),
    "revenue": MetricDefaults("increase", "sum"),
    "escalated|reopened|churned|refunded|unsafe": MetricDefaults("decrease", "any"),
    "cost|spend": MetricDefaults("decrease", "sum"),
    "latency|ttft|response_time": MetricDefaults("decrease", "mean"),
    "(input_|output_|prompt_|completion_)?tokens": MetricDefaults(None, "sum"),
}
_PREFIXES: Final = "((is|was|total|estimated|user|response|answer|end_to_end|e2e)_)*"
_SUFFIXES: Final = r"(_(in_)?(usd|eur|cents|ms|s|sec|seconds|\d+d?))*"
_EARLIER: Final = (
    r"(?:before|pre|prior|prev|previous|past|baseline|history|covariate)(?:_(?:test|period|experiment|\d+d))?"
)
_PER: Final = "(?P<per>_per_(unit|user|session|conversation|ticket|call|request))?"


def measured_before(title: str, titles: Iterable[str]) -> str | None:
    """Return the other column whose earlier values a column may have: `revenue` for `pre_revenue`."""
    match = re.fullmatch(f"(?:{_EARLIER})_(.+)|(.+?)_(?:{_EARLIER})", leaf_name(title))
    if match is None:
        return None
    later_name = match[1] or match[2]
    return next((other for other in titles if leaf_name(other) == later_name), None)


def looks_like_metric(title: str) -> bool:
    """Return whether a column's title is a usual name of a metric, such as `cost` or `latency`."""
    return any(metric_defaults(title))


def metric_defaults(title: str) -> MetricDefaults:
    """Return the goal and aggregate that a column's name implies: `total_cost_usd` should decrease, and is summed.

    A name with any unknown word, such as `cost_savings` or `not_solved`, implies nothing.
    """
    for words, defaults in _DEFAULTS_BY_NAME.items():
        if match := re.fullmatch(f"{_PREFIXES}(?:{words}){_PER}{_SUFFIXES}", leaf_name(title)):
            # A name such as `cost_per_call` may already be an average, so it implies no aggregate.
            return MetricDefaults(defaults.goal) if match["per"] else defaults
    return MetricDefaults()


def control_of(variations: Collection[str]) -> str | None:
    """Return the variation whose name marks it as the control; None unless exactly one does.

    Examples are `baseline`, `off` beside `on`, and `a` beside `b`.
    """
    names = {snake_case(variation): variation for variation in variations}
    if "control" in names:
        return names["control"]
    controls = [*filter(_CONTROL.fullmatch, names)]
    controls += [off for off, on in _SWITCHES.items() if names.keys() == {off, on}]
    are_named_by_letters = {"a", "b"} <= names.keys() <= set("abcdef")
    if are_named_by_letters:
        controls.append("a")
    return names[controls[0]] if len(controls) == 1 else None


def yes_and_no(words: Collection[str]) -> tuple[str, str, Goal | None] | None:
    """If all words belong to one pair such as pass/fail, return the word for yes, the word for no, and their goal."""
    for yes, no in _VERDICTS + _ANSWERS:
        if words and {yes, no} >= {*words}:
            return yes, no, "increase" if (yes, no) in _VERDICTS else None
    return None
