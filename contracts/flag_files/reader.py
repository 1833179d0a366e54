"""Reads the text of a flag file, and reports everything that is wrong with it, each error with its line.

Invalid fields are left out and the rest is kept, so that `evidence contracts check` can judge it in the same run.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from contracts.errors import ContractError
from contracts.flag_files.exclusions import AttributeValue, read_exclusions
from contracts.flag_files.fields import (
    FIELD_NAMES,
    FREE_TEXT_FIELDS,
    ComparisonRule,
    Experiment,
    FailureRule,
    FallbackRule,
    Flag,
    FlagFile,
    GrossHarmRule,
    GuardrailRule,
    MetricDefinition,
    MetricRule,
    RatioDefinition,
    RollbackRule,
    SegmentRule,
    TableColumns,
    TelemetryRule,
    VariationRoute,
    call_event_of,
    watched_metric,
)
from contracts.flag_files.misplaced_fields import describe_misplaced_field, describe_unknown_field
from contracts.metrics.aggregates import AGGREGATES, CALL_AGGREGATES, aggregate_traits
from contracts.text.lookalikes import hidden_in_name, hidden_in_text
from contracts.wire.forms import standard_only_fields
from contracts.yaml.lines import YamlFile, read_yaml

FieldPath = tuple[str | int, ...]
FieldProblem = tuple[FieldPath, str]  # a field, and what is wrong with it

_ROUNDING_ERROR: Final = 1e-9  # shares such as 0.1, 0.2 and 0.7 add up to a little more than 1
PROPORTION_AGGREGATES: Final = frozenset(name for name in AGGREGATES if aggregate_traits(name).allows_proportion) | {
    "each"
}
"""The aggregates that a proportion may have: they give a boolean for boolean readings."""

_FIELDLESS_AGGREGATES: Final = frozenset(name for name in AGGREGATES if not aggregate_traits(name).reads_values)
_EXPECTED_VALUES: Final = {
    "json": "a route, such as {modelRoute: support_model_a}",
    "string": "the name of a model route",
    "boolean": "true or false",
    "number": "a number",
}
_UNINDENTED_BLOCK: Final = re.compile(r"^(\w+):[ \r]*\n(?!flag:|experiment:)\w+:", re.MULTILINE)
"""Matches a top-level block whose first field is not indented, as in text that was copied from a web page."""


@dataclass(frozen=True, slots=True)
class ParsedFlagFile:
    """The valid part of a flag file, and its errors."""

    yaml: YamlFile
    document: FlagFile | None
    """The file without its invalid fields; None if nothing remains. References to undefined names are kept."""
    invalid: Collection[FieldPath]
    errors: Sequence[ContractError]  # the most helpful error first
    mistyped: Sequence[ContractError]
    """Errors for names with invisible characters.

    They are kept apart from `errors`, because flag files that a lake has already stored with such names must still
    load.
    """

    @property
    def all_errors(self) -> Sequence[ContractError]:
        """All errors, including `mistyped`. They apply to new files, but not to the versions stored in a lake."""
        fields = {error.field for error in self.mistyped}
        return [*self.mistyped, *(error for error in self.errors if error.field not in fields)]

    def is_affected(self, path: FieldPath) -> bool:
        """Return whether the field is invalid, is in an invalid block, or contains an invalid field."""
        return _overlaps(path, self.invalid)


def read_flag_file(text: str, file: str) -> ParsedFlagFile:
    """Read a flag file; `file` is its name in messages. Raises ContractError unless the text is indented YAML."""
    try:
        yaml = read_yaml(text, file)
    except ContractError:
        _check_indentation(text, file)
        raise
    document, field_errors, invalid_paths = _validate_leniently(yaml.content)
    if field_errors:
        _check_indentation(text, file)
    mistyped = [*_find_invisible_characters(yaml.content)]

    misspelt_first = sorted(field_errors, key=lambda error: error["type"] != _MISSPELT)
    problems = [_flag_field_problem(error, yaml) for error in misspelt_first]
    if document is not None:
        contradictions = [
            (path, problem)
            for path, problem in _contradictions(document, yaml.content)
            if not _overlaps(path, invalid_paths)
        ]
        problems += contradictions
        invalid_paths |= {path for path, _ in contradictions + mistyped}

    errors = [yaml.error(*problem) for problem in problems]
    return ParsedFlagFile(yaml, document, invalid_paths, errors, [yaml.error(*problem) for problem in mistyped])


def _check_indentation(text: str, file: str) -> None:
    """Raise ContractError if a block has lost its indentation. All other errors would only be its symptoms."""
    if block := _UNINDENTED_BLOCK.search(text):
        line = text.count("\n", 0, block.start()) + 1
        problem = "is empty, because the lines below it are not indented; indent each level by two more spaces"
        raise ContractError(file, line, block[1], problem) from None


def _overlaps(path: FieldPath, others: Collection[FieldPath]) -> bool:
    return any(path[: len(other)] == other[: len(path)] for other in others)


def _validate_leniently(content: Any) -> tuple[FlagFile | None, list[ErrorDetails], set[FieldPath]]:  # noqa: ANN401 - whatever YAML holds
    """Return the file without its invalid fields, the errors of these fields, and their paths."""
    first_errors: list[ErrorDetails] = []
    invalid_paths: set[FieldPath] = set()
    while True:
        try:
            return FlagFile.model_validate_json(json.dumps(content)), first_errors, invalid_paths
        except ValidationError as invalid:
            errors = invalid.errors(include_input=False, include_url=False)
        first_errors = first_errors or errors
        # A block that lacks a required field is removed entirely.
        paths = {_path(error)[:-1] if error["type"] == "missing" else _path(error) for error in errors}
        if () in paths or paths <= invalid_paths:
            return None, first_errors, invalid_paths
        invalid_paths |= paths
        content = _remove_fields(content, paths)


def _remove_fields(content: Any, paths: Collection[FieldPath], parent: FieldPath = ()) -> Any:  # noqa: ANN401
    """Return the content without the fields at these paths."""
    match content:
        case dict():
            children = {key: (value, (*parent, key)) for key, value in content.items()}
            return {
                key: _remove_fields(value, paths, path) for key, (value, path) in children.items() if path not in paths
            }
        case list():
            items = ((value, (*parent, index)) for index, value in enumerate(content))
            return [_remove_fields(value, paths, path) for value, path in items if path not in paths]
        case _:
            return content


# errors of single fields

_MISSPELT: Final = "extra_forbidden"

_PROBLEMS: Final[Mapping[str, str]] = {
    "missing": "is missing; add it",
    "string_type": "must be text; put a number or true and false in quotes",
    "string_too_short": "is empty; write some text",
    "string_too_long": "is too long; use at most {max_length} characters",
    "bool_type": "must be true or false, without quotes",
    "int_type": "must be a whole number such as 2000, without quotes",
    "float_type": "must be a number such as 0.5, without quotes or %",
    "finite_number": "must be a finite number",
    "less_than": "must be less than {lt:g}",
    "less_than_equal": "must be at most {le:g}",
    "greater_than": "must be more than {gt:g}",
    "greater_than_equal": "must be at least {ge:g}",
    "literal_error": "must be {expected}",
    "model_type": "must be a block of fields, indented below it",
    "dict_type": "must be a block of names, indented below it",
    "time_type": "must be a time with a zone, such as 2026-06-07T10:15:30Z",
    "time_parsing": "must be a time with a zone, such as 2026-06-07T10:15:30Z",
    "time_too_early": "must be in the year 2000 or later",
    "tuple_type": "must be a list such as [a, b]",
    "too_short": "is empty; add at least one entry",
    "json_invalid": "has half a surrogate pair; write the character itself",
}
"""The message for each type of pydantic error. The error's context fills in the placeholders."""


def _path(error: ErrorDetails) -> FieldPath:
    """Return the path of an error, without pydantic's internal steps such as `[key]`."""
    return tuple(step for step in error["loc"] if not (isinstance(step, str) and step.startswith("[")))


def _flag_field_problem(error: ErrorDetails, yaml: YamlFile) -> FieldProblem:
    """Like `field_problem`, with the fixes that depend on the layout of flag files."""
    path = _path(error)
    match error["type"], path:
        case "extra_forbidden", (str(name),) if name not in FIELD_NAMES and yaml.has_anchor(name):
            return path, f"is not a field; to keep its anchor, rename it to x-{name}"
        case "extra_forbidden", _:
            return path, describe_misplaced_field(path)
        case "model_type", ("experiment", "rollbackWhen", _):
            return path, "must be a rule with fields, such as {for: 10m}; docs/signals.md shows each kind"
        case _:
            return field_problem(error, FIELD_NAMES)


def field_problem(error: ErrorDetails, field_names: Collection[str]) -> FieldProblem:
    """Return the field of one of pydantic's errors, and what is wrong with it in the terms of a YAML file."""
    return _path(error), _problem(error, field_names)


def _problem(error: ErrorDetails, field_names: Collection[str]) -> str:
    if error["type"] == _MISSPELT:
        return describe_unknown_field(str(error["loc"][-1]), field_names)
    problem = _PROBLEMS.get(error["type"])
    return problem.format(**error.get("ctx", {})) if problem else error["msg"].removeprefix("Value error, ")


def _find_invisible_characters(content: Any, path: FieldPath = ()) -> Iterator[FieldProblem]:  # noqa: ANN401
    """Yield the names and texts that have invisible characters or typographic quotes."""
    match content:
        case dict():
            for key, value in content.items():
                if problem := hidden_in_name(key):
                    yield (*path, key), problem
                yield from _find_invisible_characters(value, (*path, key))
        case list():
            for index, value in enumerate(content):
                yield from _find_invisible_characters(value, (*path, index))
        case str() if problem := (hidden_in_text if path and path[-1] in FREE_TEXT_FIELDS else hidden_in_name)(content):
            yield path, problem


# errors between fields


def _contradictions(document: FlagFile, content: Any) -> Iterator[FieldProblem]:  # noqa: ANN401
    """Yield the fields that contradict others. A name counts as defined even if its definition is invalid."""
    flag = document.flag
    experiment = document.experiment
    variations = content["flag"]["variations"]
    yield from _check_variation_values(flag)
    if flag.rollback:
        yield from _check_defined(("flag", "rollback", "defaultVariation"), flag.rollback.default_variation, variations)
    yield from _check_retired(flag, experiment, variations)
    if experiment is None:
        return
    if experiment.control is not None:
        yield from _check_defined(("experiment", "control"), experiment.control, variations)
    for name in experiment.allocation or {}:
        yield from _check_defined(("experiment", "allocation", name), name, variations)
    if sum((experiment.allocation or {}).values()) > 1 + _ROUNDING_ERROR:
        yield ("experiment", "allocation"), "adds up to more than 1"
    for index, (earlier, later) in enumerate(pairwise(experiment.states), 1):
        if later.from_ <= earlier.from_:
            yield ("experiment", "states", index, "from"), "must be later than the state before"
    for name, metric in experiment.metrics.items():
        path = ("experiment", "metrics", name)
        if isinstance(metric, RatioDefinition):
            yield from _check_ratio(metric, path, experiment, content["experiment"]["metrics"])
        else:
            yield from _check_metric(metric, path, experiment.attributes)
            yield from _check_cap(name, metric, experiment)
            yield from _check_event_names(metric, (*path, "event"), call_event_of(flag, experiment.rollback_when))
    metrics = content["experiment"].get("metrics")  # may be of any type
    yield from _check_references(experiment, metrics if isinstance(metrics, dict) else ())
    yield from _rules_without_control(experiment, variations)
    yield from _check_release_plan(experiment, content["experiment"])
    yield from _check_goal(experiment)
    yield from _check_exclusions(flag, experiment.attributes)


def _check_goal(experiment: Experiment) -> Iterator[FieldProblem]:
    plan = experiment.release
    goal = (plan.goal if plan else None) or experiment.goal
    primary = experiment.metrics.get(experiment.primary_metric or "")
    if primary and primary.margin is None and (goal == "as_good" or (plan and plan.at_deadline == "expand")):
        problem = "needs a margin to pass without a gain; add the loss that you accept, such as margin: 0.03"
        yield ("experiment", "metrics", str(experiment.primary_metric)), problem


def _check_retired(flag: Flag, experiment: Experiment | None, variations: Collection[str]) -> Iterator[FieldProblem]:
    for name in flag.retired:
        yield from _check_defined(("flag", "retired"), name, variations)
        if experiment and experiment.release and (experiment.allocation or {}).get(name):
            yield ("flag", "retired"), f"{name!r} has a share in the release's allocation; remove it from this list"


def _check_exclusions(flag: Flag, attributes: Collection[str] | None) -> Iterator[FieldProblem]:
    """Check that the lake keeps each attribute that an exclusion names."""
    if flag.assignment is None or attributes is None:
        return
    for excluded in read_exclusions(flag.assignment.exclusions):
        if isinstance(excluded, AttributeValue) and excluded.attribute not in attributes:
            problem = f"{excluded.attribute!r} is not in experiment.attributes; add it there"
            yield ("flag", "assignment", "exclusions"), problem


def _check_release_plan(experiment: Experiment, fields: Collection[str]) -> Iterator[FieldProblem]:
    plan = experiment.release
    if plan is None:
        return
    for name in ("states", "decisionDate", "decisionTime"):
        if name in fields:
            yield ("experiment", name), "cannot be combined with release, whose steps set it; remove one of them"
    if "internal" in plan.automatic and plan.internal is None:
        yield ("experiment", "release", "automatic"), "lists internal; name its users in release.internal"
    for attribute in plan.internal or ():
        if experiment.attributes is not None and attribute not in experiment.attributes:
            yield ("experiment", "release", "internal"), f"{attribute!r} is not in experiment.attributes; add it there"

    shares = {name: share for name, share in (experiment.allocation or {}).items() if share}
    control_share = shares.pop(experiment.control or "control", 0)
    if not control_share or len(shares) != 1 or control_share + sum(shares.values()) < 1 - _ROUNDING_ERROR:
        problem = "must divide all users between control and one candidate for a release plan"
        yield ("experiment", "allocation"), f"{problem}, such as {{control: 0.5, candidate: 0.5}}"
    elif plan.canary > sum(shares.values()):
        yield ("experiment", "release", "canary"), "is more than the candidate's share in allocation; lower it"


def _rules_without_control(experiment: Experiment, variations: Collection[str]) -> Iterator[FieldProblem]:
    has_control = experiment.control is not None or "control" in variations
    for name, rule in experiment.rollback_when.items():
        if _requires_control(rule) and not has_control:
            yield ("experiment", "rollbackWhen", name), "compares with control; name it in experiment.control"


def _requires_control(rule: RollbackRule) -> bool:
    """Return whether a flag file that has this rule is invalid without a control."""
    match rule:
        case ComparisonRule() | GrossHarmRule():
            return True
        case FailureRule() | FallbackRule() | GuardrailRule() | MetricRule() | SegmentRule() | TelemetryRule():
            return False


def _check_variation_values(flag: Flag) -> Iterator[FieldProblem]:
    for name, value in flag.variations.items():
        match flag.type, value:
            case (_, VariationRoute()) | ("boolean", bool()):
                pass
            case "string", str() if value:
                pass
            case "number", float() if not isinstance(value, bool):
                pass
            case _:
                yield (
                    ("flag", "variations", name),
                    f"must be {_EXPECTED_VALUES[flag.type]}, as the flag is of type {flag.type}",
                )


def _check_metric(
    metric: MetricDefinition, path: FieldPath, attributes: Collection[str] | None
) -> Iterator[FieldProblem]:
    named = [name for name in ("event", "guardrail", "table") if getattr(metric, name) is not None]
    if not named:
        yield (*path, "event"), "is missing; add it"
    if len(named) > 1:
        yield (*path, named[-1]), f"cannot be combined with {named[0]}; remove one of them"
    yield from _check_field(metric, path) if metric.table is None else _check_columns(metric, path)
    yield from _check_kind(metric, path)
    yield from _check_default(metric, (*path, "default"))
    if metric.values and metric.kind != "proportion":
        yield (*path, "values"), "is only for kind: proportion; remove it"
    if metric.about and metric.table:
        yield (*path, "about"), "is only for events, since the rows of a table name no request; remove it"
    yield from _check_conditions(metric, path)
    yield from _check_minimum_window(metric, (*path, "minimumWindow"))
    if metric.after is not None and metric.after >= metric.window:
        yield (*path, "after"), "must be shorter than window, which is also measured from the first exposure"
    if attributes is not None and metric.unit not in {None, *attributes}:  # facts would not keep it
        yield (*path, "unit"), f"{metric.unit!r} is not in experiment.attributes; add it there"


def _check_event_names(metric: MetricDefinition, path: FieldPath, call_event: str) -> Iterator[FieldProblem]:
    if len(metric.events) > 1 and call_event in metric.events:
        yield (
            path,
            f"cannot list other names beside {call_event}, since a flag has one call outcome; see flag.callEvent",
        )


def _check_default(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    if metric.default is None:
        return
    if metric.field is None or metric.aggregate in _FIELDLESS_AGGREGATES:
        yield path, "is only for a metric that reads the values of an outcome's field; remove it"
    elif metric.kind == "proportion" and metric.default not in {0, 1}:
        yield path, "must be 0 (no) or 1 (yes) for a proportion"


def _check_minimum_window(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    if metric.minimum_window is None:
        return
    if metric.kind == "quantile":
        yield path, "cannot be used with quantiles; remove it, or use kind: mean"
    elif metric.aggregate not in {"mean", "each", "sum", "count"}:
        needs = "needs aggregate: mean, each, sum or count"
        yield path, f"{needs}, because {metric.aggregate} is unknown until the window ends"
    elif metric.aggregate in {"sum", "count"} and metric.margin and not metric.margin.is_relative:
        problem = "is for the whole window, but minimumWindow compares smaller sums; write a margin such as 10%"
        yield (*path[:-1], "margin"), problem
    elif metric.minimum_window >= metric.window:
        yield path, "must be shorter than window; set window to the length of the test, such as 28d"
    elif metric.minimum_window <= (metric.after or 0):
        yield path, "must be longer than after, which is also measured from the first exposure"


def _check_cap(name: str, metric: MetricDefinition, experiment: Experiment) -> Iterator[FieldProblem]:
    if metric.cap is None:
        return
    path = ("experiment", "metrics", name, "cap")
    if metric.kind != "mean" or metric.aggregate == "each":
        yield path, "is only for kind: mean with one value per unit; remove it"
        return

    for deciding_name in filter(None, (experiment.primary_metric, *experiment.guardrail_metrics)):
        deciding = experiment.metrics.get(deciding_name)
        if isinstance(deciding, RatioDefinition):
            hides_harm = name == (deciding.numerator if deciding.goal == "decrease" else deciding.denominator)
        else:
            hides_harm = deciding_name == name and metric.goal == "decrease"
        if hides_harm:
            yield path, f"would hide the units that make {deciding_name} worse, such as runaway costs; remove it"


def _check_field(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    if metric.columns is not None:
        yield (*path, "columns"), "requires table; add table, or remove columns"
    if metric.field is None and metric.guardrail is None and metric.aggregate not in _FIELDLESS_AGGREGATES:
        yield path, "has no field; add one, or use aggregate: count or aggregate: happened"
    if metric.field is not None and metric.guardrail is not None:
        yield (*path, "field"), "is only for outcomes, as a guardrail has one value; remove it"
    elif metric.field is not None and metric.aggregate == "happened":
        yield (*path, "field"), "conflicts with aggregate: happened; remove it, or use any with missing: 0"


def _check_conditions(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    """Yield an error for each `where` condition on a standard event field.

    Conditions can only read an event's attributes and custom values.
    """
    if metric.table is None:
        fields = standard_only_fields("outcome") | ({"guardrail"} if metric.guardrail else set())
        for name in sorted(fields & metric.where.keys()):
            yield (*path, "where", name), "is a standard field of events; filter on a custom field or an attribute"


def _check_unit_and_time(metric: MetricDefinition, columns: TableColumns, path: FieldPath) -> Iterator[FieldProblem]:
    """Check that a table has either columns for the unit and the time, or a column for the trace."""
    for name in ("unit", "time"):
        if columns.trace is None and getattr(columns, name) is None:
            yield (*path, "columns", name), "is missing; add it, or name a trace ID column in columns.trace instead"
        elif columns.trace is not None and getattr(columns, name) is not None:
            yield (*path, "columns", name), "is given by the exposure of the trace; remove it"
    if columns.trace is not None and metric.unit is not None:
        yield (*path, "unit"), "cannot be used with columns.trace, because the exposure gives the unit; remove it"


def _check_columns(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    if metric.columns is not None:
        yield from _check_unit_and_time(metric, metric.columns, path)
    if metric.field is not None:
        yield (*path, "field"), "is only for events; name the table's column in columns.value"
    if metric.columns is None:
        yield (*path, "columns"), "is missing; add it, such as {unit: customer, time: refunded_at, value: amount}"
    elif metric.columns.value is None and metric.aggregate not in _FIELDLESS_AGGREGATES:
        yield (*path, "columns"), "has no value; add one, or use aggregate: count or aggregate: happened"
    elif metric.columns.value is not None and metric.aggregate == "happened":
        problem = "conflicts with aggregate: happened; remove it, or use any with missing: 0"
        yield (*path, "columns", "value"), problem


def _check_kind(metric: MetricDefinition, path: FieldPath) -> Iterator[FieldProblem]:
    """Yield the fields that contradict the kind of a metric."""
    if metric.kind == "proportion" and metric.aggregate not in PROPORTION_AGGREGATES:
        yield (*path, "aggregate"), f"must be one of {', '.join(sorted(PROPORTION_AGGREGATES))} for a proportion"
    if metric.kind == "mean" and metric.aggregate == "each_weighted":
        yield (*path, "aggregate"), "each_weighted is only for kind: quantile; write mean, which weighs units equally"
    if metric.kind != "proportion" and metric.aggregate == "happened":
        yield (*path, "kind"), "must be proportion for aggregate: happened"
    if metric.missing is not None and metric.aggregate in _FIELDLESS_AGGREGATES and metric.missing != 0:
        yield (*path, "missing"), f"is always 0 for aggregate: {metric.aggregate}; remove it"
    elif metric.missing is not None and metric.aggregate in CALL_AGGREGATES:
        yield (*path, "missing"), f"conflicts with aggregate: {metric.aggregate}, which compares calls; remove it"
    elif metric.kind == "proportion" and metric.missing not in {None, 0, 1}:
        yield (*path, "missing"), "must be 0 (no) or 1 (yes) for a proportion"
    if metric.kind == "quantile" and metric.quantile is None:
        yield path, "has no quantile; add one, such as quantile: 0.95"
    if metric.kind != "quantile" and metric.quantile is not None:
        yield (*path, "quantile"), "is only for kind: quantile; remove it"


def _check_ratio(
    ratio: RatioDefinition, path: FieldPath, experiment: Experiment, metrics: Collection[str]
) -> Iterator[FieldProblem]:
    for field in ("numerator", "denominator"):
        name = getattr(ratio, field)
        yield from _check_defined((*path, field), name, metrics)
        part = experiment.metrics.get(name)
        if part is not None and part.kind in {"ratio", "quantile"}:
            yield (*path, field), f"{name!r} is a {part.kind}; name a proportion or a mean"
        elif isinstance(part, MetricDefinition) and part.aggregate == "each":
            yield (*path, field), f"{name!r} compares calls; name a metric with another aggregate, such as sum"
        elif isinstance(part, MetricDefinition) and part.minimum_window:
            yield (*path, field), f"{name!r} has a minimumWindow; name a metric without one"
    parts = map(experiment.metrics.get, (ratio.numerator, ratio.denominator))
    units = {part.unit for part in parts if isinstance(part, MetricDefinition)}
    if len(units) > 1:
        yield (*path, "denominator"), "has a different unit from the numerator; give both metrics the same unit"


def _check_references(experiment: Experiment, metrics: Collection[str]) -> Iterator[FieldProblem]:
    block = "experiment"
    attributes = experiment.attributes
    if experiment.primary_metric is not None:
        yield from _check_defined((block, "primaryMetric"), experiment.primary_metric, metrics)
    for index, name in enumerate(experiment.guardrail_metrics):
        yield from _check_defined((block, "guardrailMetrics", index), name, metrics)
    for field, names in (("guardrailMetrics", experiment.guardrail_metrics), ("attributes", attributes or ())):
        seen: set[str] = set()
        for index, name in enumerate(names):
            if name in seen:
                yield (block, field, index), f"{name!r} is listed twice; remove one"
            seen.add(name)
    yield from _check_rules(experiment, metrics)


def _check_rules(experiment: Experiment, metrics: Collection[str]) -> Iterator[FieldProblem]:
    attributes = experiment.attributes
    for name, rule in experiment.rollback_when.items():
        path = ("experiment", "rollbackWhen", name)
        if metric := watched_metric(rule):
            yield from _check_defined((*path, "metric"), metric, metrics)
        match rule:
            case MetricRule():
                yield from _check_threshold_metric((*path, "metric"), rule.metric, experiment)
                if (rule.above is None) == (rule.below is None):
                    yield path, "must have either above or below"
            case SegmentRule():
                if attributes is not None and rule.attribute not in attributes:
                    yield (*path, "attribute"), f"{rule.attribute!r} is not in experiment.attributes; add it there"
            case GuardrailRule():
                if not (rule.guardrails or rule.severity):
                    yield path, "must have guardrails, or severity: severe"
            case ComparisonRule() | FailureRule() | FallbackRule() | GrossHarmRule() | TelemetryRule():
                pass


def _check_threshold_metric(path: FieldPath, name: str, experiment: Experiment) -> Iterator[FieldProblem]:
    """Check that a metric can be computed from the last minutes of events, as a threshold rule needs."""
    match experiment.metrics.get(name):
        case RatioDefinition():
            reason = "is a ratio"
        case MetricDefinition(unit=str(unit)):
            reason = f"counts by {unit}"
        case MetricDefinition(table=str()):
            reason = "reads a table"
        case MetricDefinition(after=int()):
            reason = "sets the field after"
        case _:
            return
    yield path, f"{name!r} {reason}, so it cannot have a threshold; use a rule with worseBy"


def _check_defined(path: FieldPath, name: str, defined: Collection[str]) -> Iterator[FieldProblem]:
    if name not in defined:
        hint = f"; use one of {', '.join(sorted(defined))}" if defined else ""
        yield path, f"{name!r} is not defined{hint}"
