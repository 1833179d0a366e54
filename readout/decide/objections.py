"""Why a release does not advance: each cause with its figures, and the sentence and remedy that people read."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, unique
from string import Formatter
from typing import Any, Final, NamedTuple

from contracts.flag_files.model_names import model_name_fix
from contracts.metrics.traits import PRICE_FIX, TOKENS_FIX
from contracts.text.formatting import amount, share
from readout.decide.question import Question
from readout.format import capitalize_first, change, day, moment, plain, shortlist
from readout.result import ReasonCode


class CauseWording(NamedTuple):
    """The reason code and texts of a cause. Both texts are format strings; `_STYLES` defines their format specs."""

    rule: ReasonCode
    sentence: str
    remedy: str = ""


_OTHER_ROUTE_FIX: Final = "See what ran with evidence doctor. {model_name_fix}"
_LATER_VISITS_FIX: Final = (
    "To accept that, give the metric a wider margin. If only unsolved cases return, set experiment.fewerVisits: "
    "intended."
)


@unique
class Cause(Enum):
    """Every cause of an objection or of a step, with its wording."""

    # Traffic split
    RATIO_MISMATCH = CauseWording(
        "split",
        "Sample ratio mismatch: {candidate} got {share:share} of {units:,} units since {since:moment} UTC, which "
        "matches no declared allocation.",
        "Look for lost exposures with evidence doctor. If the split was intended, correct the allocation, or mark that "
        "time as offline.",
    )
    OVERSIZED_CANARY = CauseWording(
        "split",
        "The canary is too large: {candidate} has {share:share} of {units:,} units since {since:moment} UTC, but the "
        "allocation declares {declared:share}.",
        "Lower its share in your flag service. If that share was intended, correct the allocation.",
    )
    EMPLOYEES = CauseWording("split", "Employees are not a random sample, so the variations are not compared yet.")
    NOT_CONCURRENT = CauseWording("split", "{candidate} and {control} have not had units at the same time.")
    IMBALANCE = CauseWording(
        "balance",
        "The variations differ at entry: {share:rate} of {candidate}'s units have {members}, against "
        "{control_share:rate} of {control}'s.",
        "Check the flag's targeting rules. If it assigns whole accounts, the account must be the unitId. If the "
        "variation sets this attribute, list only the others under attributes.",
    )

    # Model calls
    INCIDENT = CauseWording("failures", "{summary}.")
    OUTAGE = CauseWording(
        "failures",
        "In its last day of traffic, {share:share} of {candidate}'s requests failed or were cancelled, against "
        "{control_share:share} in {control}.",
    )
    UNRELIABLE = CauseWording(
        "failures",
        "{candidate} was rolled back for failures in {count} incidents since {since:moment} UTC: {incidents}. The "
        "figures leave these outages out.",
        "Give its route a fallback or another provider. One incident is tolerated, and one more for each week.",
    )
    FALLS_BACK = CauseWording(
        "route", "In its last day of traffic, {share:share} of {candidate}'s requests used a fallback{against}."
    )
    CROSSED_RATE = CauseWording("threshold", "For {candidate}, {metrics} is too high.")
    FAILS = CauseWording("failures", "Of {candidate}'s requests, {share:rate} failed or were cancelled.")
    FAILS_MORE = CauseWording(
        "failures",
        "Of {candidate}'s requests, {share:rate} failed or were cancelled, against {control_share:rate} in {control}.",
    )
    FAILS_MORE_WITHOUT = CauseWording(
        "failures",
        "Without {dominant}, {share:rate} of {candidate}'s requests failed or were cancelled, against "
        "{control_share:rate} in {control}.",
    )
    UNUSABLE = CauseWording(
        "answers",
        "Of {candidate}'s answers, {share:rate} were {faults}{against}.",
        "If that is intended, add a guardrail metric with a margin for that field of the call outcome.",
    )
    NO_EXPOSURE = CauseWording("route", "No exposure of {candidate} has arrived.")
    MOSTLY_FALLBACKS = CauseWording(
        "route", "Only {own:share} of {candidate}'s calls ran its route; {share:share} used a fallback."
    )
    MOSTLY_CONTROL = CauseWording(
        "route", "Only {own:share} of {candidate}'s calls ran its route; {share:share} ran {control}'s route."
    )
    OTHER_ROUTE = CauseWording(
        "route",
        "{share:share} of {variation}'s units ran another route than the flag file names.",
        _OTHER_ROUTE_FIX,
    )
    NEVER_RAN = CauseWording(
        "route",
        "No exposure of {candidate} shows that {models} ran, although that is how it differs from {control}.",
        "Check the gateway, and that the service reports every model of a request.",
    )
    OTHER_ROUTE_LATELY = CauseWording(
        "route",
        "In the last day, only {own:share} of {candidate}'s calls ran its route.",
        _OTHER_ROUTE_FIX,
    )
    DILUTED_BY_CALLS = CauseWording(
        "dilution",
        "Non-inferiority on {metrics} cannot be shown because of fallbacks, crossover, a pause or an alias of the same "
        "model: the contrast between the routes that ran is {contrast:share}, and must be at least {needed:share}.",
        "If a long pause is the cause, start a new test.",
    )
    DILUTED_BY_UNITS = CauseWording(
        "dilution",
        "Non-inferiority on {metrics} cannot be shown because each {unit} sees both variations: the contrast between "
        "the routes that ran is {contrast:share}, and must be at least {needed:share}.",
    )
    DILUTED_QUANTILE = CauseWording(
        "dilution",
        "Non-inferiority on {metrics} cannot be shown because of fallbacks or crossover: the values of other routes "
        "may hide a loss beyond the margin.",
        "Reduce the fallbacks. A quantile of single calls (aggregate: each_weighted) tolerates the most.",
    )

    # Data quality: missing records
    UNACCOUNTED = CauseWording(
        "accounted", "Some records are unaccounted for, so the figures may be wrong: run evidence verify."
    )
    REFUSALS = CauseWording(
        "refused",
        "{finding}, {counts}: see evidence dlq ls.",
        "Even if dismissed, they are missing until evidence dlq replay sends them, or your service publishes them "
        "again with the same eventId. If it has published other copies, or they do not matter, run {waive} instead.",
    )
    SKIPS = CauseWording(
        "refused", "{finding}, {counts}.", "Correct them, and import again. If they do not matter, run {waive}."
    )
    UNRELAYED = CauseWording(
        "refused",
        "The relay lost or could not read {counts}.",
        "Find the cause with evidence relay --try 1000, fix it, and run evidence relay --retry --since DURATION.",
    )
    GAP = CauseWording("gap", "Records were lost during {share:share} of the time: see the SQL view gaps.")
    UNUSED_COLUMN = CauseWording("import", "{text}")

    QUESTION = CauseWording("ambiguous", "{seen} {result}")

    # Data quality: values that all variations lack
    LOST_FIELD = CauseWording(
        "unfit", "No unit has had a value for {metrics} since {since:moment} UTC: was the field renamed?"
    )
    UNREADABLE_FIELD = CauseWording("unfit", "{text}.", "See evidence doctor.")
    NO_VALUES = CauseWording(
        "unfit", "No outcome has a value for {metrics}: is the event or the field misspelt?", "See evidence doctor."
    )
    NO_PRICE = CauseWording("unfit", "No call of {variations} has a price, so {metrics} cannot be compared.", PRICE_FIX)
    NO_TOKENS = CauseWording("unfit", "No call has a value for {metrics}.", f"{capitalize_first(TOKENS_FIX)}.")
    UNUSABLE_MARGIN = CauseWording("unfit", "For {metrics}, {value}.", "Correct the flag file.")
    ONLY_ANSWER = CauseWording(
        "unfit",
        "Every value for {name} is {answer}, and {share:share} of the units have none: is only a {answer} sent?",
        "If so, {fix}. If only a sample is checked, add {optional} instead.",
    )
    OMITTED_VALUE = CauseWording(
        "unfit",
        "The field {field:name} is {seen}{place}, and is absent from {absent}: does the service leave out {value}?",
        "If so, {fix}. That also corrects the results so far. If the field is optional, add {optional} instead.",
    )
    EARLY_EVENTS = CauseWording(
        "unfit",
        "Many events or rows for {metrics} are dated in the hours before their unit's first exposure, so they do not "
        "count: are their times wrong?",
        "Give exposures the timestamp of the request's start, and rows a time zone. If the times are right, add "
        "after: 1s to the metric.",
    )
    UNUSABLE_SOURCE = CauseWording("coverage", "No figures for {metrics}: {problem}.")
    NO_VALUE_YET = CauseWording("coverage", "No unit of {candidate} has a value for {metrics} yet.")
    VALUES_PENDING = CauseWording(
        "coverage", "The values for {metrics} are provisional; the first metric windows end on {time:moment} UTC."
    )
    VALUES_UNCOUNTED = CauseWording("coverage", "Values for {metrics} have come, but none of them counts yet.")
    SILENT_SOURCE = CauseWording(
        "coverage", "No data for {metrics} has arrived for units that entered since {since:moment} UTC."
    )
    STRAY_ROWS = CauseWording(
        "coverage",
        "Rows for {metrics} have arrived, but match no unit that entered since {since:moment} UTC; one row has the "
        "ID {id!r}.",
    )
    UNCOVERED = CauseWording("coverage", "The data for {metrics} covers only {share:share} of the units.")

    # Data quality: values that one variation lacks
    LACKS_EVENTS = CauseWording(
        "unfit",
        "No event for {metrics} has come from {variation}{place}, though {other} has some: is it still published?",
    )
    LACKS_REPORTS = CauseWording(
        "unfit",
        "{has:share} of {variation}'s units have a result for {metrics}, and {other_has:share} of {other}'s. The "
        "remaining units would count as 0.",
        "Publish the result in every variation, even when it is 0 or false.",
    )
    LACKS_FIELDS = CauseWording(
        "unfit",
        "{lacks:share} of {variation}'s events for {metrics} lack the field, against {other_lacks:share} of {other}'s.",
        "Publish the field in every variation; for a cost, check that the price list has the model.",
    )
    LACKS_PRICES = CauseWording(
        "unfit",
        "{lacks:share} of {variation}'s values for {metrics} are missing, or 0 despite output tokens, against "
        "{other_lacks:share} of {other}'s: does a model have no price?",
        PRICE_FIX + " If the model is free, add {free} to the metric. Do the same if the zeros are cache hits.",
    )
    ABANDONED_STREAMS = CauseWording(
        "unfit",
        "Users abandoned {abandoned:share} of {variation}'s streams, against {other_abandoned:share} of {other}'s. "
        "Such calls are billed, but have no value for {metrics}.",
        "Find out why users leave. To measure these calls, read each stream to its end after its user has left, or "
        "publish your gateway's bills.",
    )
    LACKS_CALLS = CauseWording(
        "unfit",
        "After a unit's first call, {has:share} of {variation}'s answered calls have an event for {metrics}, and "
        "{other_has:share} of {other}'s.",
        "Publish the event for every request, even when its value is 0 or false, and give the attempts of a request "
        "one traceId. If the event arrives late, lengthen the metric's window.",
    )
    LACKS_AMOUNTS = CauseWording(
        "unfit",
        "Every value of {candidate} for {metrics} is 0, unlike {control}'s values: is a price missing?",
        "If 0 is right, add {free} to the metric.",
    )
    LACKS_IDS = CauseWording(
        "unfit",
        "{has:share} of {variation}'s units have the attribute {unit}, and {other_has:share} of {other}'s. "
        "So the figures for {metrics} are of different kinds of people.",
        "Compare {metrics} per {assigned} instead: remove unit: {unit}, set missing: 0, and give its events or rows "
        "the {assigned}'s ID. If a service has left out the attribute, publish it in every variation.",
    )
    LACKS_VALUES = CauseWording(
        "unfit",
        "{lacks:share} of {variation}'s units have no value for {metrics}, against {other_lacks:share} of {other}'s: "
        "{why}",
    )
    DOUBTED_ZEROS = CauseWording(
        "unfit",
        "{lacks:share} of {variation}'s units have no value for {metrics} and count as 0, against {other_lacks:share} "
        "of {other}'s: are events lost?",
        "If these zeros are real, add missing: 0 to the metric.",
    )
    LACKS_EXPOSURES = CauseWording(
        "refused",
        "{lacks:rate} of {variation}'s units have outcomes before any exposure, and {other_lacks:rate} of {other}'s, "
        "so {metrics} cannot be compared.",
        "Publish an exposure for every request, even if it fails or a cache answers it.",
    )
    LACKS_RESPONSES = CauseWording(
        "unfit",
        "{has:share} of {variation}'s units have a value for {metrics}, and {other_has:share} of {other}'s, so "
        "these units may not be comparable.",
        "Count over all units instead, with missing: 0 and one metric each for good and bad feedback; or let a judge "
        "sample all variations at one rate.",
    )

    # Safety
    SEVERE_ISSUES = CauseWording(
        "rollback_rule",
        "{issues} {candidate} until its route changes, or until you run: evidence signals ack {id} --why TEXT.",
    )
    UNCERTAIN_ISSUE = CauseWording(
        "rollback_rule",
        "{summary}. It may be about {candidate}, which waits until you run: evidence signals ack {id} --why TEXT.",
    )
    ACKNOWLEDGED_ISSUE = CauseWording(
        "rollback_rule",
        "An acknowledged severe issue blocks {candidate} until its signal ends, 30 minutes after the last report.",
    )
    MORE_FINDINGS = CauseWording(
        "findings",
        "{counts}.",
        "Fix the candidate. To accept that rate, add a guardrail metric with a margin for these findings.",
    )
    RULE_FIRED = CauseWording("rollback_rule", "A rollback rule has fired for {candidate}.")
    TELEMETRY = CauseWording("rollback_rule", "Telemetry is missing: see evidence signals.")
    THRESHOLD = CauseWording(
        "threshold",
        "Over all units of {candidate}, {metrics} is {amount}, {side} the threshold of {threshold}{against}.",
    )
    FAR_WORSE = CauseWording(
        "provisional", "Far worse on {metrics} so far: {value}, against {control_value} in {control}."
    )
    SEGMENT = CauseWording("segment", "Worse on {metrics} for {attribute} {value}{when} ({row:change}).")
    DOUBTFUL_SEGMENT = CauseWording(
        "segment",
        "Worse on {metrics} for {attribute} {value}{when} ({row:change}), probably by more than the margin.",
        "If you exclude this segment, the result for the other segments is kept.",
    )
    LAGGING_SEGMENT = CauseWording(
        "segment",
        "On {metrics}, {attribute} {value} is behind the other segments ({row:change}), and a loss is not ruled out.",
        "If you exclude this segment, the result for the other segments is kept.",
    )
    RECENT = CauseWording("recent", "Worse on {metrics} in the traffic of the {value} ({row:change}).")
    DOUBTFUL_RECENT = CauseWording(
        "recent", "Worse on {metrics} in the traffic of the {value} ({row:change}), probably by more than the margin."
    )
    LATER_VISITS = CauseWording("later_visits", "Worse on {metrics} {value} ({row:change}).", _LATER_VISITS_FIX)
    DOUBTFUL_LATER_VISITS = CauseWording(
        "later_visits",
        "Worse on {metrics} {value} ({row:change}), probably by more than the margin.",
        _LATER_VISITS_FIX,
    )
    FADED = CauseWording(
        "faded",
        "The gain on {metrics} has not lasted.",
        "If {candidate} only has to be as good, {margin}set experiment.goal: as_good.",
    )
    LOST_RETURNS = CauseWording(
        "returns",
        "The {unit} of {candidate} come back on {share:share} fewer days than those of {control}.",
        "If that is the aim, set experiment.fewerVisits: intended.",
    )

    # Before the test
    SMALL_CANARY = CauseWording(
        "canary",
        "{candidate} has {units} of the {minimum} {unit} it needs; after {days} days, {later_minimum} are enough.",
    )
    TOLERABLE_CANARY = CauseWording(
        "canary", "The canary is worse on {changes}, but not shown to be beyond the margin."
    )
    NO_TEST = CauseWording(
        "unproven", "The plan has no A/B test, so it was not measured whether {candidate} is as good on {subjects}."
    )
    WAY_BACK = CauseWording("canary", "{candidate} had all users before its rollback, so it needs no new test.")
    FEW_UNITS = CauseWording("canary", "{candidate} has {units} of the {minimum} {unit} it needs.")
    SHORT_CANARY = CauseWording("canary", "The canary has not seen {length} of traffic yet.")
    SUSPECT = CauseWording("canary", "It looks worse on {changes}, though that may still be chance.")
    ROUTE_RUNS = CauseWording("canary", "Its route runs, and every metric receives values.")
    HARMLESS_CANARY = CauseWording("canary", "The canary shows no harm.")

    # The test
    NO_PRIMARY_METRIC = CauseWording(
        "no_primary_metric", "The flag file has no primaryMetric, so no candidate can win."
    )
    TOO_EARLY = CauseWording(
        "minimum_units",
        "It is too early to tell: {variation} has {units:,} of the {minimum:,} {unit} that the flag file asks for"
        "{until}.",
    )
    TOO_SMALL = CauseWording(
        "minimum_units", "{variation} has {units:,} of the {minimum:,} {unit} that the flag file asks for."
    )
    TOO_YOUNG = CauseWording(
        "minimum_days",
        "The primary metric covers {days:.1f} days of traffic; minimumDays is reached around {date:day}.",
    )
    TOO_SHORT = CauseWording(
        "minimum_days", "The primary metric covers {days:.1f} days of traffic, fewer than minimumDays."
    )
    CLEAR_LEAD = CauseWording("lead", "It is ahead of {other} on {metric:name}, and that lead is significant.")
    UNCLEAR_LEAD = CauseWording("lead", "It is ahead of {other} on {metric:name}, but that lead may be chance.")
    RUNNER_UP = CauseWording("runner_up", "It wins against {control} too, but {best} is ahead on {metric:name}.")

    # The end
    STOPPED = CauseWording("ended", "It gets no traffic any more.")
    NEVER_TESTED = CauseWording("ended", "The rollout ended before the test began.")
    TEST_ENDED = CauseWording("ended", "The test has ended.")
    OPEN_GUARDRAIL = CauseWording(
        "open_guardrail",
        "There were too few units to rule out a loss beyond the margin on {metrics}.",
        "If you accept that risk, make {candidate} the default. Otherwise keep {control}, or run a larger test.",
    )
    DEADLINE = CauseWording("ended", "The time of the test is over.")
    UNDECIDED = CauseWording(
        "undecided",
        "The evidence is incomplete, so {candidate} has neither won nor lost.",
        "Stop the release, or run {expand}.",
    )
    UNPROVEN = CauseWording(
        "unproven", "Unproven: all estimates are within their margins, but a larger loss is not ruled out."
    )
    FINAL_ANALYSIS = CauseWording("ended", "The final analysis is done.")
    IMPORTED = CauseWording("ended", "An imported test gains no more units.")
    ABANDONED = CauseWording("ended", "{variation} has had no traffic for {days} days.")
    NO_TRAFFIC = CauseWording("ended", "{variation} gets no traffic any more, so no new unit counts.")
    INTERRUPTED = CauseWording(
        "interrupted",
        "{halt}",
        "If the flag still serves it, its events are lost: check its service. Otherwise split the traffic again to "
        "resume: the evidence is kept. To end the test, set its state to decision.",
    )
    LAST_VALUES = CauseWording("ended", "{halt} The values of the last units are still to come.")
    UNTESTED_ROUTE = CauseWording(
        "route",
        "{candidate} has got another route since it won, so these results are not about the route that it runs now.",
        "Restore the tested route, or test the new route under a new experiment.key.",
    )
    STILL_RUNS = CauseWording(
        "still_runs", "The route of {variation} has still run in the last day, possibly as a fallback."
    )
    UNUSED_ROUTE = CauseWording("ended", "Nothing has run {variation} for over a day, so its route can be removed.")


_STYLES: Final[Mapping[str, Callable[[Any], str]]] = {
    "share": share,
    "rate": lambda value: amount(value, "proportion"),
    "moment": moment,
    "day": day,
    "change": change,
    "name": plain,
}


@dataclass(frozen=True, slots=True)
class ReleaseObjection:
    """Why a proof is not shown, or another reason for a step."""

    cause: Cause
    figures: Mapping[str, Any] = field(default_factory=dict)
    metrics: Sequence[str] = ()
    stops_rollout: bool = False
    """Whether the objection breaks its proof: waiting for more data cannot help, so the rollout stops."""
    wording: str | None = None
    """A sentence that replaces the sentence of the cause."""
    code: ReasonCode | None = None
    """A reason code that replaces the code of the cause."""
    question: Question | None = None
    """The question whose answer ends the objection."""
    may_be_harm: bool = False
    """Whether an answer to that question may stop the candidate."""

    @property
    def rule(self) -> ReasonCode:
        return self.code or self.cause.value.rule

    @property
    def clause(self) -> str:
        """The cause's sentence without its capital letter and its full stop."""
        sentence = self._format(self.cause.value.sentence)
        return sentence[0].lower() + sentence[1:].removesuffix(".")

    def __str__(self) -> str:
        """Return the sentence and its remedy."""
        _, sentence, remedy = self.cause.value
        return self.wording or self._format(f"{sentence} {remedy}".rstrip())

    def _format(self, template: str) -> str:
        figures = {"metrics": shortlist([*map(plain, self.metrics)]), "model_name_fix": model_name_fix()}
        return _StyledFormatter().format(template, **figures, **self.figures).lstrip()


class _StyledFormatter(Formatter):
    def format_field(self, value: object, format_spec: str) -> str:
        """Format a figure by a named style, as in `{since:moment}`, or else by Python's own format spec."""
        style = _STYLES.get(format_spec)
        return style(value) if style else format(value, format_spec)
