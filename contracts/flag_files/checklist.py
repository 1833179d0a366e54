"""The rules of `evidence contracts check` for one flag file. `docs/flag-fields.md` explains each rule."""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, date, datetime
from typing import Final, Literal

from pydantic.alias_generators import to_snake

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant, format_duration
from contracts.flag_files.fields import (
    FREE_TEXT_FIELDS,
    ComparisonRule,
    Experiment,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    TelemetryRule,
    watched_metric,
)
from contracts.flag_files.reader import FieldPath
from contracts.flags import (
    ROUTE_DIMENSIONS,
    Contract,
    Metric,
    RatioMetric,
    Route,
    is_same_measure,
    is_share,
    margin_problem,
)
from contracts.metrics.margins import DEFAULT_MARGIN, Margin
from contracts.text.formatting import with_article
from contracts.times import MAX_TIME

Severity = Literal["error", "warning", "note"]
RuleViolation = tuple[str, FieldPath, str]  # the rule, the field, and what is wrong with it

RULES: Final[Mapping[str, Severity]] = {
    "invalid": "error",
    "secret": "error",
    "prompt": "error",
    "route": "error",
    "route-complete": "warning",
    "control": "warning",
    "one-change": "warning",
    "unit": "error",
    "unit-window": "warning",
    "fact-window": "note",
    "experiment": "warning",
    "primary-metric": "error",
    "guardrail-metrics": "error",
    "margin": "error",
    "latency-and-cost": "warning",
    "quantile-of-means": "note",
    "minimum-units": "note",
    "allocation": "warning",
    "states": "warning",
    "canary": "note",
    "rollback-target": "error",
    "rollback-rules": "error",
    "rollback-plan": "warning",
    "rollback-bounds": "error",
    "unanswered-requests": "note",
    "gross-harm": "note",
    "segments": "warning",
    "owner": "error",
    "decision-date": "error",
    "cleanup": "error",
    "table": "warning",
    "topics": "error",
    "subfolder": "note",
}
"""The severity of each check.

An error makes the evidence useless or a rollback impossible, and a warning may do so. A note is only advice.
"""

UNANSWERED_RULE: Final = "{failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}"
"""The recommended rollback rule. It counts cancelled requests, because a client may report a timeout as cancelled."""

GROSS_HARM_RULE: Final = "{unusable: true, latencyFactor: 3, costFactor: 3}"
"""The recommended rollback rule for a flag with a control variation."""

_MAX_WINDOW_BY_UNIT: Final = {
    "request": HOUR,
    "message": HOUR,
    "session": DAY,
    "conversation": 7 * DAY,
    "thread": 7 * DAY,
    "ticket": 30 * DAY,
    "workflow": 30 * DAY,
    "task": 30 * DAY,
}
"""The longest sensible fact window for each kind of unit, in µs. Later outcomes hardly relate to the unit."""
_MIN_WINDOW_BY_UNIT: Final = {"user": HOUR, "account": DAY, "organization": DAY, "tenant": DAY}
"""The shortest sensible fact window, in µs. With a shorter window, a returning unit has several facts per day."""

_MIN_RULE_WINDOW: Final = MINUTE
_TELEMETRY_LOOKBACK_FACTOR: Final = 4
"""A rule for missing telemetry looks back this many times its `for`: the silence, and the usual traffic before it."""

_SILENCE_WITH_ANY_WINDOW: Final = 20 * MINUTE
"""Of the 80 minutes that this `for` needs, the lake has at least 60. A worker has the rest in memory, so the rule is
only blind for up to 20 minutes after a restart.
"""

_LATENCY: Final = re.compile(r"(?i:latenc|duration|elapsed|response_?time|seconds|ttft)|(?:Ms|_ms)$")
_COST: Final = re.compile(r"(?i:cost|price|spend|tokens|usd)")

_MAX_WORDS_IN_NAME: Final = 3  # "support model b" is a name, "You are a helpful assistant" is not
_PLACEHOLDERS: Final = frozenset({"", "?", "n/a", "none", "nobody", "tbd", "todo"})

_REQUIRED_FIELDS: Final = (
    ("unit", "flag.assignment.unit", "add it, such as conversation_id"),
    ("rollback-target", "flag.rollback.defaultVariation", "name the variation that a rollback switches to"),
    ("primary-metric", "experiment.primaryMetric", "name the metric that the candidate should improve"),
    ("guardrail-metrics", "experiment.guardrailMetrics", "list the metrics that must not get worse"),
    ("minimum-units", "experiment.minimumUnits", "add the sample size per variation: see evidence plan"),
    ("rollback-rules", "experiment.rollbackWhen", "add the rules for a rollback"),
    ("rollback-plan", "experiment.rollbackAction.immediate", "say how to roll back all traffic"),
    ("rollback-plan", "experiment.rollbackAction.scoped", "say how to roll back one segment"),
    ("owner", "experiment.owner", "name the team or person who decides"),
    ("cleanup", "experiment.cleanup", "say what is removed after the decision"),
    ("decision-date", "experiment.decisionDate", "add it, such as 2026-06-29"),
)
"""For each required field: its rule, its path, and the remedy if it is missing."""

_TEST_RULES: Final = ("primary-metric", "guardrail-metrics", "minimum-units")
"""The rules for the fields that only an A/B test needs."""

_SECRET: Final = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY"
    r"|\b(?:sk|rk|pk|gsk|ghp|gho|hf|xai|npm|pypi|glpat|github_pat|xox[abp])[-_](?:[A-Za-z0-9]{1,12}[-_]){0,4}[A-Za-z0-9]{16}"
    r"|\b(?:AKIA|ASIA|AIza)[0-9A-Za-z_-]{12}"
    r"|\beyJ[A-Za-z0-9_-]{8,400}\.eyJ"  # a JSON Web Token
    r"|://[^\s/:@]{1,100}:[^\s/:@]{1,100}@"  # a password in an address
    r"|(?i:passwd|password|secret|(?:access|api|auth)[_-]?(?:key|token))[\"']?\s?[:=]\s?[\"']?[^\s\"',{}\[\]]{8}"
    r"|(?i:bearer) [A-Za-z0-9._~+/-]{16}"
)


def secret_lines(text: str) -> list[int]:
    """Return the 1-based lines that hold what looks like a key, a token or a password."""
    return [number for number, line in enumerate(text.splitlines(), 1) if _SECRET.search(line)]


def find_violations(contract: Contract, today: date) -> Iterator[RuleViolation]:
    """Yield the rules that a flag file violates, as of the end of the day `today`."""
    yield from _check_required_fields(contract)
    yield from _check_routes(contract)
    yield from _check_comparison(contract)
    yield from _check_window(contract)
    yield from _check_fact_window(contract)
    if contract.experiment is not None:
        yield from _check_test_design(contract.experiment)
        yield from _check_rollback_rules(contract.experiment)
        yield from _check_unanswered_rule(contract.experiment)
        yield from _check_gross_harm_rule(contract)
        yield from _check_primary_metric_rule(contract)
        yield from _check_rule_limits(contract, contract.experiment)
        yield from _check_margins(contract)
        yield from _check_latency_and_cost(contract)
        yield from _check_quantiles(contract)
        yield from _check_decision_date(contract, contract.experiment, today)


def _check_required_fields(contract: Contract) -> Iterator[RuleViolation]:
    """Yield the fields that a flag file needs and lacks."""
    if contract.experiment is None:
        yield "experiment", ("experiment",), "is missing, so facts only count exposures; add what you measure"
    for rule, place, remedy in _REQUIRED_FIELDS:
        block, *fields = place.split(".")
        value = getattr(contract, block)
        if value is None:
            continue
        for field in fields:
            value = getattr(value, to_snake(field), None)
        if fields == ["owner"]:
            value = contract.owner  # the flag's owner is enough
        if fields == ["decisionDate"]:
            value = value or contract.plan  # a plan sets the date when the test begins
        if rule in _TEST_RULES and contract.plan and contract.plan.test is None:
            continue
        if not value or (fields[-1] in FREE_TEXT_FIELDS and value.strip().lower() in _PLACEHOLDERS):
            yield rule, (block, *fields), f"is missing; {remedy}"


def _check_routes(contract: Contract) -> Iterator[RuleViolation]:
    if contract.flag.type in {"boolean", "number"} and not any(map(_is_named, contract.variations.values())):
        problem = "have no routes, so a wrong model goes unnoticed; write them as {modelRoute: support_model_a}"
        yield "route-complete", ("flag", "variations"), problem
        return

    # A flag decides what its compared variations name. The other parts of the route may belong to another flag.
    compared = contract.variations.keys() & {contract.control, *_tested_variations(contract)}
    decided = {part for name in compared for part in contract.variations[name].parts}
    for name, route in contract.variations.items():
        path = ("flag", "variations", name)
        missing = [wire for part, wire in ROUTE_DIMENSIONS.items() if part in decided - route.parts.keys()]
        is_model_name = isinstance(contract.flag.variations[name], str)
        if not route.parts and not route.models:
            yield "route", path, "names no part of a route; add what the flag decides, such as modelRoute"
        elif missing and not is_model_name and name in compared:
            rule = "route" if "modelRoute" in missing else "route-complete"
            yield rule, path, f"has no {' and no '.join(missing)}, unlike another variation; add it"
        for value in route.parts.values():
            if len(value.split()) > _MAX_WORDS_IN_NAME:
                yield "prompt", path, "holds a sentence; keep prompts in the service, and name their version here"


def _check_comparison(contract: Contract) -> Iterator[RuleViolation]:
    rollback = contract.flag.rollback
    target = rollback.default_variation if rollback else None
    route = contract.variations.get(target or "", Route())
    if any(
        name == target or (route == contract.variations[name] and _is_named(route))
        for name in _tested_variations(contract)
    ):
        problem = f"{target!r} runs what is being tested; name the control or a fallback"
        yield "rollback-target", ("flag", "rollback", "defaultVariation"), problem
    if contract.control is None:
        problem = "has no variation named control; set experiment.control to the baseline variation"
        yield "control", ("flag", "variations"), problem
        return
    control = contract.variations[contract.control]
    for name in _tested_variations(contract):
        route = contract.variations[name]
        changed = [ROUTE_DIMENSIONS.get(part, part) for part in route.differences(control)]
        if not changed and _is_named(route):
            problem = f"runs the same route as {contract.control}; change one of them, or name what differs in settings"
            yield "one-change", ("flag", "variations", name), problem
        if len(changed) > 1:
            differing = " and ".join(changed)
            problem = f"differs from {contract.control} in {differing}; test one at a time, or call it a route test"
            yield "one-change", ("flag", "variations", name), problem


def _tested_variations(contract: Contract) -> list[str]:
    """Return the variations that have a share of the traffic, except control.

    Without an allocation, return all variations except control and the rollback target.
    """
    allocation = contract.experiment.allocation if contract.experiment else None
    rollback = contract.flag.rollback
    excluded = rollback.default_variation if rollback else None
    tested = [name for name in contract.variations if (allocation.get(name) if allocation else name != excluded)]
    return [name for name in tested if name != contract.control]


def _is_named(route: Route) -> bool:
    return route != Route()


def _name_window(contract: Contract) -> str:
    """Name the setting that decides how long the join keeps a unit's events."""
    is_capped = contract.experiment and contract.experiment.fact_window == contract.window_us
    return "factWindow" if is_capped else "the longest metric window"


def _check_fact_window(contract: Contract) -> Iterator[RuleViolation]:
    """Name the metrics that have another value in facts than in readouts, in one note."""
    whole_windows = {metric.name: metric.window_us for metric in contract.plain_metrics}
    cut_short = [metric.name for metric in contract.fact_metrics if metric.window_us < whole_windows[metric.name]]
    if cut_short:
        names = ", ".join(f"{name} ({format_duration(whole_windows[name])})" for name in cut_short)
        problem = (
            f"facts hold only the first {format_duration(contract.window_us)} of {names}; "
            "readouts and unit_metrics have the whole windows"
        )
        yield "fact-window", ("experiment", "factWindow"), problem


def _check_window(contract: Contract) -> Iterator[RuleViolation]:
    unit = contract.unit or ""
    window = contract.window_us
    subject = f"{_name_window(contract)} ({format_duration(window)})"
    problem = ""
    if window > _MAX_WINDOW_BY_UNIT.get(unit, window):
        problem = f"is much shorter than {subject}; use shorter windows"
    if window < _MIN_WINDOW_BY_UNIT.get(unit, window):
        problem = f"counts again if it returns after {subject}; lengthen it"
    if problem and contract.fact_metrics:
        yield "unit-window", ("flag", "assignment", "unit"), f"{with_article(unit)} {problem}"


def _check_latency_and_cost(contract: Contract) -> Iterator[RuleViolation]:
    parts = {part for metric in contract.all_metrics for part in metric.parts}
    names = [part.name for part in parts] + [part.field for part in parts if part.field]
    for pattern, quantity, adjective in ((_LATENCY, "latency", "slower"), (_COST, "cost", "more expensive")):
        if not any(map(pattern.search, names)):
            problem = f"has no metric for {quantity}, so {adjective} answers go unnoticed; add one"
            yield "latency-and-cost", ("experiment", "metrics"), problem


def _check_quantiles(contract: Contract) -> Iterator[RuleViolation]:
    """Suggest the quantile of single events for each quantile of means, unless its `missing` rules that out."""
    for metric in contract.plain_metrics:
        if metric.quantile and metric.aggregate == "mean" and not metric.per_call and metric.missing is None:
            problem = f"is the p{metric.quantile * 100:g} of {metric.quantile_of}, and not of single requests"
            fix = "write aggregate: each_weighted, which restarts no test"
            for name, rule in contract.rollback_rules.items():
                if isinstance(rule, MetricRule) and rule.metric == metric.name:
                    fix += f", and backtest the threshold of {name} before you deploy"
            yield "quantile-of-means", ("experiment", "metrics", metric.name), f"{problem}; {fix}"


def _check_test_design(experiment: Experiment) -> Iterator[RuleViolation]:
    block = "experiment"
    if experiment.primary_metric in experiment.guardrail_metrics:
        yield "primary-metric", (block, "primaryMetric"), "is also in guardrailMetrics; remove it there"
    if sum(share > 0 for share in (experiment.allocation or {}).values()) <= 1:
        problem = "gives traffic to fewer than two variations; add a split, such as {control: 0.5, candidate: 0.5}"
        yield "allocation", (block, "allocation"), problem
    states = experiment.release.stages if experiment.release else [entry.state for entry in experiment.states]
    if "ab" not in states and not experiment.release:
        yield "states", (block, "states"), "has no state ab, so no fact belongs to the test; add it"
    elif "ab" in states and not {"internal", "canary"} & set(states[: states.index("ab")]):
        yield "canary", (block, "states"), "goes straight to ab; add internal or canary before it"
    if experiment.attributes == ():
        yield (
            "segments",
            (block, "attributes"),
            "is empty, so segments cannot be compared; add attributes, such as plan",
        )


def _check_rollback_rules(experiment: Experiment) -> Iterator[RuleViolation]:
    kinds = {type(rule) for rule in experiment.rollback_when.values()}
    for rule, kind, subject in (
        ("rollback-plan", TelemetryRule, "missing telemetry, such as {for: 10m}; add one"),
        ("rollback-plan", FallbackRule, "fallbacks; add one"),
        ("segments", SegmentRule, "a segment; add one with attribute, segments, metric and worseBy"),
    ):
        if kinds and kind not in kinds and (rule != "segments" or experiment.attributes):
            yield rule, ("experiment", "rollbackWhen"), f"has no rule for {subject}"


def _check_unanswered_rule(experiment: Experiment) -> Iterator[RuleViolation]:
    path = ("experiment", "rollbackWhen")
    rules = {name: rule for name, rule in experiment.rollback_when.items() if isinstance(rule, FailureRule)}
    if not rules:
        problem = "has no rule for failed requests, so an outage is not rolled back"
        yield "unanswered-requests", path, f"{problem}; add unanswered_requests: {UNANSWERED_RULE}"
    elif not any(rule.cancelled for rule in rules.values()):
        problem = "misses requests that hang until the user leaves; add cancelled: true"
        yield "unanswered-requests", (*path, next(iter(rules))), problem


def _check_gross_harm_rule(contract: Contract) -> Iterator[RuleViolation]:
    if contract.control and not any(isinstance(rule, GrossHarmRule) for rule in contract.rollback_rules.values()):
        problem = "has no rule for gross harm, so a candidate that refuses or is five times slower is not rolled back"
        yield "gross-harm", ("experiment", "rollbackWhen"), f"{problem}; add gross_harm: {GROSS_HARM_RULE}"


def _check_primary_metric_rule(contract: Contract) -> Iterator[RuleViolation]:
    """Check that a rollback rule compares the primary metric with control."""
    rules = contract.rollback_rules.values()
    names = {rule.metric for rule in rules if isinstance(rule, ComparisonRule)}
    compared = [metric for metric in contract.all_metrics if metric.name in names]
    for metric in contract.all_metrics if rules and contract.control else ():
        if metric.role == "primary" and not any(is_same_measure(metric, other) for other in compared):
            example = f"{{metric: {metric.name}, worseBy: {metric.margin or DEFAULT_MARGIN}}}"
            problem = f"has no rule that compares {metric.name} with control; add one, such as {example}"
            yield "rollback-plan", ("experiment", "rollbackWhen"), problem


def _check_rule_limits(contract: Contract, experiment: Experiment) -> Iterator[RuleViolation]:
    """Yield the rollback rules that would fire on healthy traffic, or that can never fire."""
    metrics = {None, *(metric.name for metric in contract.all_metrics)}
    for name, rule in experiment.rollback_when.items():
        if watched_metric(rule) not in metrics:
            continue  # the metric is invalid, which is a finding of its own
        for problem in (*_check_lookback(contract, rule), *_check_threshold(contract, rule)):
            yield "rollback-bounds", ("experiment", "rollbackWhen", name), problem


def _check_lookback(contract: Contract, rule: RollbackRule) -> Iterator[str]:
    match rule:
        case TelemetryRule():
            yield from _check_length(contract, rule, "for", rule.for_)
        case FailureRule() | FallbackRule() | MetricRule():
            yield from _check_length(contract, rule, "window", rule.window)
        case ComparisonRule() | GrossHarmRule() | GuardrailRule() | SegmentRule():
            pass


def max_rule_length(contract: Contract, rule: RollbackRule) -> Duration:
    """Return the longest `window` or `for` whose events workers keep."""
    kept = (contract.window_us + HOUR) // _lookback_factor(rule) // _MIN_RULE_WINDOW * _MIN_RULE_WINDOW
    return max(kept, _SILENCE_WITH_ANY_WINDOW)


def _lookback_factor(rule: RollbackRule) -> int:
    """Return how many times its `window` or `for` a rule needs events."""
    return _TELEMETRY_LOOKBACK_FACTOR if isinstance(rule, TelemetryRule) else 1


def _check_length(contract: Contract, rule: RollbackRule, field: str, length: Duration) -> Iterator[str]:
    """Check the duration in a rule's field."""
    if length < _MIN_RULE_WINDOW:
        yield "covers less than a minute, so its events may not have arrived; use 10m"
    max_length = max_rule_length(contract, rule)
    if length > max_length:
        spans = _lookback_factor(rule)
        needed = format_duration(spans * length) + (f" ({spans} times its {field})" if spans > 1 else "")
        kept = f"{format_duration(contract.window_us + HOUR)} ({_name_window(contract)} plus an hour)"
        fix = f"set {field} to {format_duration(max_length)} or less"
        yield f"needs the events of {needed}, but workers keep {kept}; {fix}"


def _check_threshold(contract: Contract, rule: RollbackRule) -> Iterator[str]:
    match rule:
        case FallbackRule() | FailureRule():
            yield from _check_share(rule.above)
        case SegmentRule():
            yield from _check_worse_by(contract, rule.metric, Margin(rule.worse_by, is_relative=False), "0.05")
        case ComparisonRule():
            yield from _check_worse_by(contract, rule.metric, rule.worse_by, "0.03")
        case MetricRule(above=above, below=below):
            metric = contract.metric(rule.metric)
            if is_share(metric):
                yield from _check_share(above) if above is not None else _check_share(1 - (below or 0), "higher")
            elif _is_never_negative(metric) and above is not None and above <= 0:
                yield f"always fires: every {metric.name} is above 0; set a higher threshold"
            elif _is_never_negative(metric) and below is not None and below <= 0:
                yield f"never fires: no {metric.name} is below 0; set a higher threshold"
        case GrossHarmRule() | GuardrailRule() | TelemetryRule():
            pass


def _check_worse_by(contract: Contract, name: str, margin: Margin, example: str) -> Iterator[str]:
    metric = contract.metric(name)
    # A bad rate can rise by more than 100%, for example from 1% to 3%.
    may_multiply = margin.is_relative and metric.goal == "decrease"
    if contract.control is None:
        yield "never fires: it compares with control; name the control variation in experiment.control"
    elif len(contract.variations) == 1:
        yield "never fires: there is no variation to compare with control; add one"
    elif margin.amount < 1 or may_multiply:
        return
    elif is_share(metric):
        yield f"never fires: two proportions cannot differ by more than 1; set a lower worseBy, such as {example}"
    elif margin.is_relative and _is_never_negative(metric):
        yield f"never fires: {name} cannot fall by more than 100%; set a lower worseBy, such as 10%"


def _check_margins(contract: Contract) -> Iterator[RuleViolation]:
    for metric in contract.all_metrics:
        if problem := margin_problem(metric):
            yield "margin", ("experiment", "metrics", metric.name, "margin"), problem


def _check_share(allowed: float, direction: str = "lower") -> Iterator[str]:
    """Yield a problem if a rollback rule's threshold allows no affected units, or allows all units to be affected.

    `direction` tells the user which way to move a threshold that can never be crossed.
    """
    if allowed <= 0:
        yield "fires at the first affected unit, even in healthy traffic; allow a small share"
    if allowed >= 1:
        yield f"never fires: the threshold allows all units to be affected; set a {direction} threshold"


def _is_never_negative(metric: Metric | RatioMetric) -> bool:
    if isinstance(metric, RatioMetric):
        return all(is_share(part) or _is_never_negative(part) for part in metric.parts)
    names = f"{metric.name} {metric.field}"
    return metric.aggregate == "count" or bool(_LATENCY.search(names) or _COST.search(names))


def _check_decision_date(contract: Contract, experiment: Experiment, today: date) -> Iterator[RuleViolation]:
    path = ("experiment", "decisionDate")
    decision = experiment.decision_date
    if decision is None:
        return
    state = next((entry.state for entry in reversed(experiment.states) if _to_date(entry.from_) <= today), None)
    if decision < today and state != "cleanup":
        yield "decision-date", path, f"{decision} has passed; decide and add the state cleanup, or set a new date"
    start = next((entry.from_ for entry in experiment.states if entry.state == "ab"), None)
    if start is not None and decision < (first := _to_date(start + contract.window.minimum)):
        yield "decision-date", path, f"{decision} is before the first result, on {first}; choose a later date"


def _to_date(microseconds: Instant) -> date:
    return datetime.fromtimestamp(min(microseconds, MAX_TIME) // 1_000_000, UTC).date()
