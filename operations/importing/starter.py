"""Generates a first flag file, the starter, from imported data. Asks about everything that the data leaves open."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

from contracts.durations import Duration, parse_duration
from contracts.errors import SettingsError
from contracts.flag_files.fields import Goal
from contracts.flag_files.generated import add_checksum_header, is_unedited
from contracts.flags import Contract, load_contract
from contracts.text.formatting import duration
from contracts.text.lookalikes import hidden_in_name
from contracts.text.one_line import safe_text, shorten
from contracts.wire.column_names import snake_case
from contracts.wire.limits import MAX_MESSAGE_LENGTH, MAX_QUOTED_LENGTH
from operations.importing.choices import ImportAnswer, ImportChoices, ImportQuestion, MetricChoice, UnitAggregate
from operations.importing.columns import MAX_VARIATIONS
from operations.importing.names import control_of, measured_before, metric_defaults
from operations.importing.visits import VisitQuery, describe_disagreement
from operations.new_flag_file import format_flag_file, quality_rule, save_flag_file
from unit_metrics.files.text import cite

_WINDOWS: Final = ("1h", "24h", "7d", "30d", "90d")
_MAX_METRIC_QUESTIONS: Final = 3  # with more questions than this, first ask which columns are outcomes
_OPEN_QUESTION_PREFIX: Final = "# Open, and only guessed below: "


@dataclass(slots=True)
class FieldProfile:
    """A summary of the values of one outcome field."""

    is_binary: bool = True
    repeats: bool = False
    """Whether some unit has several values."""
    varies: bool = False
    """Whether some unit has different values."""
    goal: Goal | None = None
    """The metric goal that the field's values imply. For example, `PASS` and `FAIL` imply `increase`."""
    difference: Callable[[], str | None] | None = None
    """Describes how the field differs between the variations, if it does. None if that cannot be tested."""
    visits: list[VisitQuery] = field(default_factory=list)
    """The field's values, with a query for each table."""


@dataclass(slots=True)
class FlagProfile:
    """A summary of one flag's imported data."""

    variations: Counter[str] = field(default_factory=Counter)
    fields: dict[tuple[str, str], FieldProfile] = field(default_factory=dict)
    """The profile of each outcome field, by event name and field name."""
    span: Duration = 0
    """The longest time between the first and last event of a unit."""
    experiment_key: str | None = None


class StarterFile(NamedTuple):
    """A generated flag file that is not saved yet. It has a guess for each open question."""

    contract: Contract
    questions: Sequence[ImportQuestion]
    metrics: Sequence[MetricChoice]
    """The file's metrics, as values of --metric."""


@dataclass(frozen=True)
class _Metric:
    """A field to compare. Its goal and aggregate are None while they are unknown."""

    event: str
    name: str
    profile: FieldProfile
    choice: MetricChoice

    @property
    def goal(self) -> Goal | None:
        """The goal that the user chose, or else the goal that the values or the name imply; None if unknown."""
        return self.choice.goal or self.profile.goal or metric_defaults(self.name).goal

    @property
    def aggregate(self) -> UnitAggregate | None:
        """How a unit's values are combined: as the user chose, or as the name and values imply; None if unclear."""
        profile = self.profile
        implied = metric_defaults(self.name).aggregate
        if self.choice.aggregate:
            return self.choice.aggregate
        # A unit whose yes/no values never differ has the same result under `any` as under `all` or `mean`.
        if profile.is_binary and implied != "sum" and (implied == "any" or not profile.varies):
            return "any"
        if implied == "any":  # the name suggests yes or no, but the values are other numbers
            implied = None
        if not profile.repeats:  # each unit has one value, so the aggregate does not matter
            return implied or "mean"
        # If all rows of a unit have the same value, that may already be the unit's total, so do not assume a sum.
        return None if implied == "sum" and not profile.varies else implied

    @cached_property
    def difference(self) -> str | None:
        """A description of how the field differs between the variations; None if it does not, or is untested."""
        return self.profile.difference() if self.profile.difference else None

    @property
    def may_differ(self) -> bool:
        """Whether the field differs between the variations, or that could not be tested."""
        return self.profile.difference is None or self.difference is not None

    def definition(self, window: str) -> dict[str, str | None]:
        """Return the metric's entry for the flag file.

        An unknown aggregate is `mean`, and an unknown goal `increase`. An empty cell among costs is unknown, and not 0.
        """
        aggregate = self.aggregate or "mean"
        # The sum or mean of several yes/no values is no longer yes or no.
        kind = "proportion" if self.profile.is_binary and aggregate not in {"sum", "mean"} else "mean"
        shape = {"kind": kind, "aggregate": aggregate, "window": window, "goal": self.goal or "increase"}
        sums_expenses = aggregate == "sum" and self.goal == "decrease"
        return {"event": self.event, "field": self.name, **shape, **({"missing": None} if sums_expenses else {})}


def generate_starter(flag_key: str, profile: FlagProfile, choices: ImportChoices, file: Path) -> StarterFile:
    """Generate a flag file from the data's profile, without saving it.

    Where the control, a goal or an aggregate is unclear, the file has a guess and the result has a question.
    """
    variations = _usable_variations(profile)
    metrics = _choose_metrics(profile, choices)
    options = [metric.choice for metric in metrics]
    questions = [*_metric_questions(metrics, options)]
    if not choices.metrics and len(questions) > _MAX_METRIC_QUESTIONS:
        questions = [_outcome_question(metrics)]
    control = _chosen_control(choices.control, variations) or control_of(variations)
    if control is None:
        by_size = sorted(variations, key=lambda name: -profile.variations[name])
        control = by_size[0]
        answers = [ImportAnswer(ImportChoices(control=name)) for name in by_size]
        position = sum(question.takes_several for question in questions)  # after "Which columns are outcomes?"
        questions.insert(position, ImportQuestion("Which variation is the control?", answers))
    else:
        questions += _visit_questions(metrics, options, control)

    experiment: dict[str, Any] = {"key": profile.experiment_key or f"{flag_key}_test", "control": control}
    if choices.attributes:
        experiment["attributes"] = [*choices.attributes]
    experiment |= _experiment_fields(metrics, profile.span, is_settled=not questions)
    flag = {"key": flag_key, "type": "json", "variations": {name: {} for name in variations}}

    open_questions = "".join(f"{_OPEN_QUESTION_PREFIX}{safe_text(question.text)}\n" for question in questions)
    text = open_questions + format_flag_file(flag, experiment)
    return StarterFile(load_contract(add_checksum_header(text), str(file), is_new=True), questions, options)


def _usable_variations(profile: FlagProfile) -> list[str]:
    """Return the names of the variations, sorted. Raises SettingsError unless there are 2 to 20.

    A name with invisible characters or stray quotes does not become a variation, so its rows are skipped.
    """
    variations = sorted(name for name in profile.variations if not hidden_in_name(name))
    if 1 < len(variations) <= MAX_VARIATIONS:
        return variations

    rejected_names = profile.variations.keys() - variations
    if len(variations) <= 1 and rejected_names:
        name = next(iter(rejected_names))
        raise SettingsError(f"the variation {cite(name)} {hidden_in_name(name)}")
    listed = shorten(", ".join(variations), MAX_QUOTED_LENGTH) or "none"
    raise SettingsError(f"a test needs 2 to {MAX_VARIATIONS} variations, and the data has {listed}; check --variation")


def ask_about_new_events(contract: Contract, profile: FlagProfile) -> Iterator[ImportQuestion]:
    """Ask about the events with numbers that a starter's first import lacked, such as corrected rows."""
    new_events = {event for event, _ in profile.fields} - {
        name for metric in contract.plain_metrics for name in metric.events
    }
    if new_events:
        names = shorten(", ".join(map(cite, sorted(new_events))), MAX_MESSAGE_LENGTH)
        text = (
            f"No metric reads {names}, which the first import lacked. Import all files together with --replace, "
            f"or edit {contract.file} and import this file again."
        )
        yield ImportQuestion(text, [], "unused")


def has_guesses(contract: Contract) -> bool:
    """Return whether a file is an unedited starter that has open questions."""
    return is_unedited(contract) and f"\n{_OPEN_QUESTION_PREFIX}" in contract.text


def save_starter(starter: StarterFile) -> str:
    """Write the file, and return a summary for the user."""
    contract = starter.contract
    file = contract.file
    save_flag_file(contract, overwrite=True)
    if starter.questions:
        return f"Wrote {file}, with guesses for the open questions. No recommendation is based on these guesses."

    others = ", ".join(name for name in contract.variations if name != contract.control)
    lines = [
        f"Wrote {file}. To change it, import again with options, or edit it:",
        f"  compare {others} with {contract.control}, over {duration(contract.window_us)} from each unit's first row",
    ]
    for metric in contract.fact_metrics:
        basis = "each visit" if metric.per_call else f"{metric.aggregate} per unit"
        if metric.role == "other":
            lines.append(f"  {metric.name} is only reported, as its goal is unknown ({basis})")
        else:
            role = "primary metric" if metric.role == "primary" else metric.role
            lines.append(f"  {metric.name} should {metric.goal} ({role}; {basis})")
    return "\n".join(lines)


def _chosen_control(chosen: str | None, variations: Sequence[str]) -> str | None:
    """Return the variation that --control names, ignoring case. Raises SettingsError if there is none."""
    if chosen is None or chosen in variations:
        return chosen
    for name in variations:
        if name.casefold() == chosen.casefold():
            return name
    raise SettingsError(f"--control {chosen} is not a variation; use one of {', '.join(map(cite, variations))}")


def _choose_metrics(profile: FlagProfile, choices: ImportChoices) -> list[_Metric]:
    """Return the fields to compare, the primary metric first. By default, that is a field that should increase."""
    if choices.metrics:
        return [_named_metric(profile, choice) for choice in choices.metrics]

    ignored = {*map(snake_case, choices.ignored)}
    metrics = []
    for (event, name), field_profile in profile.fields.items():
        if snake_case(name) not in ignored:
            metrics.append(_Metric(event, name, field_profile, MetricChoice(name)))
    if not metrics:
        raise SettingsError("the data has no numbers to compare; name a column with --metric COLUMN=VALUE:GOAL")

    ranks: dict[Goal | None, int] = {"increase": 0, None: 1, "decrease": 2}
    # Within a rank, yes/no fields come first.
    metrics.sort(key=lambda metric: (ranks[metric.goal], not metric.profile.is_binary))
    if metrics[0].goal is None:  # move the columns without a goal and a difference to the end
        metrics.sort(key=lambda metric: metric.goal is None and not metric.may_differ)
    return metrics


def _named_metric(profile: FlagProfile, choice: MetricChoice) -> _Metric:
    """Return the field that a --metric option names. Raises SettingsError if the data lacks it."""
    for (event, name), field_profile in profile.fields.items():
        if snake_case(name) == snake_case(choice.field):
            return _Metric(event, name, field_profile, choice)
    raise SettingsError(f"--metric {choice.field} is not in the data; check its name")


def _outcome_question(metrics: Sequence[_Metric]) -> ImportQuestion:
    """Ask which columns to compare. Columns with a known goal and aggregate, such as a cost, stay as guardrails."""
    settled = [metric.choice for metric in metrics if metric.goal and metric.aggregate]
    likely = sorted(metrics, key=lambda metric: not (metric.goal or metric.may_differ))
    answers = [ImportAnswer(ImportChoices(metrics=(metric.choice,)), [metric.choice, *settled]) for metric in likely]
    columns = shorten(", ".join(cite(metric.name) for metric in likely), MAX_MESSAGE_LENGTH)
    text = (
        f"Which columns are outcomes: {columns}? "
        "Answer with --metric COLUMN for each outcome, the primary metric first."
    )
    return ImportQuestion(text, answers, takes_several=True)


def _metric_questions(metrics: Sequence[_Metric], options: Sequence[MetricChoice]) -> Iterator[ImportQuestion]:
    """Yield the open questions about metrics.

    A column's goal is not asked for if the column shows no difference and the primary metric measures success.
    """
    primary = metrics[0]
    has_success = primary.goal == "increase" or primary.choice.goal is not None  # or the user has chosen its goal
    for metric in metrics:
        if metric.goal is None and has_success and not metric.may_differ:
            continue

        if metric.goal is None:
            yield _goal_question(metric, options, may_ignore=len(metrics) > 1)
        if metric.aggregate is None:
            yield _aggregate_question(metric, options)


def _goal_question(metric: _Metric, options: Sequence[MetricChoice], *, may_ignore: bool) -> ImportQuestion:
    """Ask whether a metric should decrease or increase. `options` are all metrics, which each answer keeps."""
    column = metric.choice.column
    value = metric.choice.value
    goals: Sequence[Goal] = ("increase", "decrease") if value else ("decrease", "increase")
    changes = [ImportChoices(metrics=(MetricChoice(column, goal, value=value),)) for goal in goals]
    if later := measured_before(column, (option.column for option in options)):
        changes.insert(0, ImportChoices(before=((later, column),)))
    if may_ignore:
        changes.append(ImportChoices(ignored=(column,)))
    figures = f" It differs: {metric.difference}." if metric.difference else ""
    text = f"Should {cite(metric.name)} decrease or increase?{figures}"
    return ImportQuestion(text, [ImportAnswer(change, options) for change in changes])


def _aggregate_question(metric: _Metric, options: Sequence[MetricChoice]) -> ImportQuestion:
    """Ask how a unit's values of a metric combine. `options` are all metrics, which each answer keeps."""
    aggregates: Sequence[UnitAggregate] = (
        ("mean", "any", "all", "last") if metric.profile.is_binary else ("sum", "mean", "max", "last")
    )
    answers = _aggregate_answers(metric, aggregates, options)
    return ImportQuestion(f"A unit has several rows. How do their values of {cite(metric.name)} combine?", answers)


def _visit_questions(
    metrics: Sequence[_Metric], options: Sequence[MetricChoice], control: str
) -> Iterator[ImportQuestion]:
    """Ask about each `any` that only a name implies, if the mean per visit gives another result."""
    aggregates: Sequence[UnitAggregate] = ("any", "each")
    for metric in metrics:
        is_guess = metric.choice.aggregate is None and metric.aggregate == "any" and metric.profile.varies
        if not is_guess or metric.goal is None:
            continue
        is_primary = metric is metrics[0]
        if shares := describe_disagreement(metric.profile.visits, control, metric.goal, is_primary=is_primary):
            text = f"Does {cite(metric.name)} count once per unit (any), or in each visit (each)? {shares}"
            yield ImportQuestion(text, _aggregate_answers(metric, aggregates, options))


def _aggregate_answers(
    metric: _Metric, aggregates: Sequence[UnitAggregate], options: Sequence[MetricChoice]
) -> list[ImportAnswer]:
    choices = (MetricChoice(metric.choice.column, aggregate=name, value=metric.choice.value) for name in aggregates)
    return [ImportAnswer(ImportChoices(metrics=(choice,)), options) for choice in choices]


def _experiment_fields(metrics: Sequence[_Metric], span: Duration, *, is_settled: bool) -> dict[str, Any]:
    """Return the metrics and rules of the experiment. A metric with an unknown goal does not become a guardrail."""
    # Use the shortest window that covers `span`, the longest time between a unit's events.
    window = next((window for window in _WINDOWS if parse_duration(window) > span), _WINDOWS[-1])
    definitions: dict[str, object] = {}
    guardrails = []
    for metric in metrics:
        name = snake_case(metric.name)
        if name in definitions:  # two events have a field of this name
            name = f"{snake_case(metric.event)}_{name}"
        is_primary = not definitions  # the first metric
        if metric.goal and not is_primary:
            guardrails.append(name)
        definitions[name] = metric.definition(window)

    primary = next(iter(definitions))
    defined = {"metrics": definitions, "primaryMetric": primary, "guardrailMetrics": guardrails}
    if is_settled:  # a rule that is based on a guess could wrongly roll a flag back
        defined["rollbackWhen"] = quality_rule(primary)
    return defined
