"""Suggests the `evidence dlq` commands that replay or dismiss a dead letter, and all letters with the same problem.

A correction is suggested only if the worker's own validator accepts the corrected record, and if the variation's route
is the one that the record says it ran. A replay cannot be undone, so no correction makes a record look healthier.
For example, nothing is suggested for a guardrail's `value`: either direction may be the harmful one.

Letters with the same first fault may need different corrections. For example, all timestamps lack a zone, but only some
records also have a wrong variation. So a command that corrects or hides such letters selects them with `--like`.
"""

import math
import shlex
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from itertools import islice
from typing import Any, Final, NamedTuple

from contracts.dead_letters import DeadLetter, RecordRefusal, read_problems, wrong_field
from contracts.durations import HOUR, MINUTE, Instant
from contracts.events import MODELS, Event, Exposure
from contracts.flags import ROUTE_DIMENSIONS, Contract, ContractBook
from contracts.records import Record
from contracts.text.lookalikes import closest_name
from contracts.times import MAX_TIME, to_microseconds
from contracts.wire.columns import Kind
from contracts.wire.forms import FIELD_READERS, standardize
from contracts.wire.spellings import is_same_field
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.decisions import possible_shifts, replay_headers
from operations.dead_letters.exposures import ExposureGap
from pipeline.validate.shapes import MAX_SHAPES, read_shape
from pipeline.validate.validator import RecordValidator, extract_names
from runtime.clock import Clock
from runtime.settings import Settings

_MAX_CORRECTIONS: Final = 4  # in one command
_MAX_ALTERNATIVES: Final = 4
_FRACTIONAL_ZONES: Final = (-3.5, -2.5, 3.5, 4.5, 5.5, 5.75, 6.5, 9.5, 10.5)  # hours
_ZONE_OFFSETS: Final = sorted(int(hours * HOUR) for hours in (*range(-12, 15), *_FRACTIONAL_ZONES))
_PUBLISH_DELAY: Final = 2 * MINUTE

_ASSIGNMENT_FIELDS: Final = ("variation=", "flagKey=", "experimentKey=")

_HARM_FIELDS: Final = frozenset({"failed", "cancelled", "fallbackUsed", "confirmed"})
"""The booleans that report harm. An unreadable value, such as "timeout", is taken for true, and never left out."""

_NO_HARM: Final = frozenset({"f", "n", "nil", "none", "null", "undefined"})
"""The exceptions: other systems' words for false."""

_NO_FAILURE: Final = _NO_HARM | {"ok", "success"}
"""In `failed`, these mean false too. In `confirmed` or `fallbackUsed`, they may well mean true."""

_MILD_SEVERITIES: Final = {
    **dict.fromkeys(("debug", "information", "informational", "none", "notice"), "info"),
    **dict.fromkeys(("low", "minor", "medium", "moderate", "warn"), "warning"),
}
"""Other systems' names for severities below `severe`. Any other name, or none, is taken for `severe`."""

_REPLAY_FIRST: Final = {
    "unknown_flag": "If {flag} is a flag of its own, add its flag file, then",
    "unknown_variation": "If {variation} is a variation of its own, add it to the flag file, then",
    "too_large": "If such records are intended, raise EVIDENCE_MAX_VALUE_BYTES here and in the workers, then",
}
_NO_REPLAY: Final = {
    "late": "Readouts count late records without a replay. To hide them",
    "no_exposure": "These count only if an exposure with a matching time arrives, without a replay. To hide them",
}


class Advice(NamedTuple):
    """A command, and when to use it."""

    when: str
    command: str


class _ReplayOption(NamedTuple):
    """One option of `evidence dlq replay`, and what it assumes."""

    option: str
    value: str
    assumption: str
    replaces: str = ""
    """The wrong value, if the assumption is about that value."""


@dataclass(frozen=True, slots=True)
class DeadLetterAdviser:
    """Advises on dead letters, by the current flag files."""

    settings: Settings
    book: ContractBook
    kinds: Mapping[str, Kind]
    """The kind of event in each topic."""

    def advise(self, letter: DeadLetter, exposure_gap: ExposureGap | None = None) -> list[Advice]:
        """Return the commands that could resolve a dead letter and all like it, the most likely first.

        These are replays with corrections that make the record valid, and a plain replay after a change of the flag
        files or settings. If neither can help, the advice is to dismiss the letters.

        `exposure_gap` is for a letter with the reason `no_exposure`. It may show a wrong clock.
        """
        selection = _selection_options(letter)
        if letter.reason in _NO_REPLAY:
            dismissal = Advice(_NO_REPLAY[letter.reason], _command("dismiss", *selection))
            hours = exposure_gap and exposure_gap.hours_behind
            if not hours or not letter.has_whole_record:
                return [dismissal]
            when = f"If the service's clock was {hours} h behind for all these records"
            return [Advice(when, _command("replay", *selection, "--shift", f"{hours}h")), dismissal]

        repairs = self._likely_repairs(letter)
        if repairs == [[]]:
            return [Advice("The record is valid now. To replay all of its kind", _command("replay", *selection))]

        advice = []
        like = ["--like", letter.origin]
        for steps in repairs:
            assumptions = " and ".join(step.assumption for step in steps)
            options = [word for step in steps for word in (step.option, step.value)]
            advice.append(Advice(f"If {assumptions}", _command("replay", *like, *options)))

        if letter.reason in _REPLAY_FIRST and letter.has_whole_record:
            when = _REPLAY_FIRST[letter.reason].format(flag=letter.flag, variation=letter.variation)
            # A replay cannot be undone, so guesses between several variations come last.
            are_guesses = letter.reason == "unknown_variation" and len(repairs) > 1
            plain_replay = Advice(when, _command("replay", *selection))
            if are_guesses:
                advice.insert(0, plain_replay)
            else:
                advice.append(plain_replay)
        when = "Only the service can send these events again. After you have fixed it, hide them"
        return advice or [Advice(when, _command("dismiss", *like))]

    def like(self, example: DeadLetter) -> Callable[[DeadLetter], bool]:
        """Return a test for whether a letter has the example's first fault, and needs the same corrections."""
        fault = _first_fault(example)
        repairs = self._likely_repairs(example)
        renames = [step.value for steps in repairs for step in steps if step.option == "--rename"]
        old_names = [rename.rpartition("=")[0] for rename in renames]
        verdicts: dict[Hashable, bool] = {}

        def is_like(letter: DeadLetter) -> bool:
            if _first_fault(letter) != fault:
                return False

            traits = self._traits(letter, old_names)
            if len(verdicts) >= MAX_SHAPES:
                verdicts.clear()
            if traits is None or traits not in verdicts:
                verdicts[traits] = self._likely_repairs(letter) == repairs
            return verdicts[traits]

        return is_like

    def _traits(self, letter: DeadLetter, renamed: Sequence[str]) -> Hashable:
        """Return all that a letter's repairs depend on, so that they are searched once; None for an unusual letter.

        Besides the record's shape, that is its clock, the fields that hold its key, and the `renamed` fields.
        """
        record = Record(0, letter.timestamp_us // 1_000, 0, letter.key, letter.value, letter.original_headers)
        kind = self.kinds[letter.topic]
        shaped = read_shape(kind, record, self.book)
        if shaped is None or not letter.has_whole_record or letter.reason == "too_large":
            return None

        if shaped.time is None:
            sent = _SentRecord(kind, shaped.fields, shaped.unit, letter.timestamp_us)
            time_fixes = _timestamp_fixes(sent.text("timestamp"), letter.timestamp_us)
        else:
            time_fixes = self._clock_fixes(letter, shaped.time)

        holding_key = [name for name, value in shaped.fields.items() if str(value) == shaped.unit]
        renamed_values = [repr(shaped.fields.get(name)) for name in renamed if name not in holding_key]
        return shaped.shape, *time_fixes, *holding_key, *renamed_values

    def _clock_fixes(self, letter: DeadLetter, event_time: Instant) -> list[_ReplayOption]:
        """Return the alternative shifts for an event that was dated in the future; nothing for other events."""
        ahead = event_time - min(letter.timestamp_us, letter.failed_at_us)
        if letter.reason != "future_timestamp" and ahead <= self.settings.max_future:
            return []
        shifts = possible_shifts(letter, event_time, Clock().now(), self.settings.max_future)
        return [_ReplayOption("--shift", shift, assumption) for shift, assumption in shifts.items()]

    def _contradicts_model(self, event: Event, steps: Sequence[_ReplayOption]) -> bool:
        """Return whether corrections move an exposure to a variation whose route it has not run.

        A fallback runs another route on purpose, so it contradicts no variation.
        """
        is_moved = any(step.option == "--set" and step.value.startswith(_ASSIGNMENT_FIELDS) for step in steps)
        if not is_moved or not isinstance(event, Exposure) or event.fallback_used:
            return False

        contract = self.book.find(flag_key=event.flag_key, experiment_key=event.experiment_key)
        if contract is None:
            return False

        route = contract.variations[event.variation]
        return bool(route.drift(event.model_route, event.prompt_version, event.retrieval_profile))

    def _likely_repairs(self, letter: DeadLetter) -> list[list[_ReplayOption]]:
        if not letter.has_whole_record:
            return []
        return [*islice(self._repairs(letter, []), _MAX_ALTERNATIVES)]

    def _repairs(self, letter: DeadLetter, steps: list[_ReplayOption]) -> Iterator[list[_ReplayOption]]:
        """Yield each list of corrections that begins with `steps` and makes the record valid.

        The search is recursive: apply the corrections so far, validate the record, and try each fix for its first
        fault.
        """
        kind = self.kinds[letter.topic]
        correction = self._correction(steps)
        corrected = correction.apply(letter, kind)
        record = Record(0, letter.timestamp_us // 1_000, 0, corrected.key, corrected.value, replay_headers(corrected))
        verdict = RecordValidator(self.book, self.settings.max_value_bytes, MAX_TIME).validate(kind, record, 0)

        if not isinstance(verdict, RecordRefusal):
            if not self._contradicts_model(verdict.event, steps):
                # The validator above accepts any future time, so check the clock here.
                shifts = self._clock_fixes(letter, verdict.event.timestamp or letter.timestamp_us)
                yield from [[*steps, shift] for shift in shifts] or [steps]
        elif len(steps) < _MAX_CORRECTIONS:
            fields = RecordCorrection(book=self.book).fields_of(corrected, kind)
            sent = _SentRecord(kind, fields, extract_names(record, self.book).unit, letter.timestamp_us)
            for step in self._fixes_for(verdict, sent):
                if step not in steps:
                    yield from self._repairs(letter, [*steps, step])

    def _correction(self, steps: list[_ReplayOption]) -> RecordCorrection:
        """Return the correction that `evidence dlq replay` would make with these options."""
        values = {option: [step.value for step in steps if step.option == option] for option in ("--set", "--rename")}
        zone = next((step.value for step in steps if step.option == "--zone"), None)
        return RecordCorrection.parse(values["--set"], None, self.book, values["--rename"], zone)

    def _fixes_for(self, refusal: RecordRefusal, sent: _SentRecord) -> Iterator[_ReplayOption]:
        """Yield the corrections that may remove a record's first fault."""
        field_name = wrong_field(refusal.details)
        if field_name is None and refusal.reason == "schema_violation":  # a rule between fields
            field_name = "variation" if sent.text("flagKey") or sent.text("experimentKey") else "flagKey"
        if not sent.fields or field_name is None or field_name not in FIELD_READERS[sent.kind]:
            return
        value = sent.text(field_name)

        if field_name == "timestamp":
            yield from _timestamp_fixes(value, sent.published_at)
        elif not value and (sent_name := sent.find_misnamed_field(field_name)):
            yield _ReplayOption("--rename", f"{sent_name}={field_name}", f"{sent_name} is the {field_name}")
        elif choices := self._likely_values(field_name, value, sent):
            yield from (
                _ReplayOption("--set", f"{field_name}={choice}", _describe_assumption(field_name, value, choice), value)
                for choice in choices
            )
        elif _may_be_left_out(sent.kind, field_name) and read_problems(refusal.details)[0]["type"] != "missing":
            yield _ReplayOption("--set", f"{field_name}=", f"{field_name} can be left out")

    def _likely_values(self, field_name: str, value: str, sent: _SentRecord) -> list[str]:
        """Return the likely right values for a field, from the flag files. `value` is empty if the field is missing."""
        contract = self.book.find(flag_key=sent.text("flagKey"), experiment_key=sent.text("experimentKey"))
        choices: Sequence[str | None] = ()
        if field_name == "flagKey" and value:
            choices = [closest_name(value, self.book.flags)]
        elif field_name == "flagKey":
            choices = [key for key, flag in self.book.flags.items() if sent.text("variation") in flag.variations]
        elif field_name == "experimentKey":
            choices = [contract.experiment_key if contract else closest_name(value, self.book.experiments)]
        elif field_name == "variation" and contract:
            choices = _variations_like(value, contract, sent)
        elif field_name == "assignmentUnit" and contract:
            choices = [contract.unit]
        elif field_name == "event":
            choices = _events_like(sent.fields, sent.kind, [contract] if contract else [*self.book])
        elif field_name == "severity":
            choices = [_MILD_SEVERITIES.get(value.lower(), "severe")]
        elif field_name in _HARM_FIELDS:
            harmless = _NO_FAILURE if field_name == "failed" else _NO_HARM
            choices = ["false" if value.lower() in harmless else "true"]
        return [choice for choice in choices if choice]


class _SentRecord(NamedTuple):
    """The content of a refused record, as the service sent it."""

    kind: Kind
    fields: Mapping[str, Any]
    unit: str | None
    """Its unit ID, or else its key."""
    published_at: Instant

    def text(self, name: str) -> str:
        """Return a field as text, under any of its spellings; empty if it is absent."""
        values = (
            value for sent_name, value in self.fields.items() if sent_name.replace("_", "").lower() == name.lower()
        )
        return next((str(value) for value in values if value is not None), "")

    def find_misnamed_field(self, name: str) -> str | None:
        """Return the custom field that seems to hold a missing field: by its name, or because it equals the key."""
        custom_fields = {
            custom_name: value
            for custom_name, value in self.fields.items()
            if custom_name not in FIELD_READERS[self.kind] and value
        }
        equal_to_key = (
            custom_name for custom_name, value in custom_fields.items() if name == "unitId" and str(value) == self.unit
        )
        return next(equal_to_key, None) or closest_name(name, custom_fields)


def _timestamp_fixes(value: str, published_at: Instant) -> list[_ReplayOption]:
    """Return the corrections for an invalid timestamp: a zone if it lacks one, and to use the time of publication.

    The zone is the one in which the event happened as it was published. For example, 12:00 is in UTC+02:00 if it was
    published at 10:01 UTC. If no zone fits, the event was published later, so that time is no substitute. The zone is
    then the nearest to UTC in which the event is not in the future.
    """
    removal = _ReplayOption("--set", "timestamp=", "the events were published when they happened")
    try:
        stated = datetime.fromisoformat(value)
        lead = to_microseconds(stated.replace(tzinfo=UTC)) - published_at
    except ValueError, OverflowError:
        return [removal]
    if stated.tzinfo or lead > _ZONE_OFFSETS[-1] + _PUBLISH_DELAY:
        return [removal]

    fitting = [offset for offset in _ZONE_OFFSETS if abs(offset - lead) <= _PUBLISH_DELAY]
    offset = fitting[0] if fitting else max(math.ceil(lead / HOUR), 0) * HOUR
    zone = str(timezone(timedelta(microseconds=offset)))
    with_zone = _ReplayOption("--zone", zone, f"the times are in {zone}")
    return [with_zone, removal] if fitting else [with_zone]


def _variations_like(value: str, contract: Contract, sent: _SentRecord) -> list[str]:
    """Return the variations that an unknown name may mean: those with this model, or a similar name, or all.

    Only variations with the record's own model qualify. For a missing name, that model is the only evidence.
    """
    routes = contract.variations
    model = sent.text("modelRoute")
    if model:
        standard_fields, _ = standardize(sent.kind, sent.fields)
        if not standard_fields.get("fallbackUsed"):
            routes = {name: route for name, route in routes.items() if route.accepts_model(model)}

    if not value:
        return [*routes] if len(routes) == 1 else []

    if by_model := [name for name, route in routes.items() if route.model_route == value]:
        return by_model
    similar_name = closest_name(value, routes)
    return [similar_name] if similar_name else [*routes]


def _events_like(fields: Mapping[str, Any], kind: Kind, contracts: list[Contract]) -> list[str]:
    """Return the likely name for an event without one: that of the only outcome whose metrics read any of its fields.

    If there are several, a guess could turn a refund into a purchase. An exposure or a guardrail may have any name, so
    it gets the name of its kind.
    """
    if kind != "outcome":
        return [kind]
    metrics = [metric for contract in contracts for metric in contract.outcome_metrics]
    readers = (metric for metric in metrics if any(is_same_field(name, metric.field) for name in fields))
    events = {event for metric in readers for event in metric.events}
    return [*events] if len(events) == 1 else []


def _may_be_left_out(kind: Kind, name: str) -> bool:
    """Return whether an event without this field still counts for the same variation, and still shows a wrong route."""
    required = {str(info.alias) for info in MODELS[kind].model_fields.values() if info.is_required()}
    return name not in required | {"flagKey", "variation", *ROUTE_DIMENSIONS.values()}


def _describe_assumption(name: str, value: str, choice: str) -> str:
    """Return what setting a field to `choice` assumes, such as "treatment means candidate"."""
    return f"{value[:60]} means {choice}" if value else f"{name} is always {choice}"


def _first_fault(letter: DeadLetter) -> dict[str, str | None]:
    """Return why a letter was refused, as values of the options that select letters."""
    return {
        "--reason": letter.reason,
        "--flag": letter.flag,
        "--field": wrong_field(letter.details) if letter.reason == "schema_violation" else None,
        "--variation": letter.variation if letter.reason == "unknown_variation" else None,
    }


def _selection_options(letter: DeadLetter) -> list[str]:
    """Return the options that select all letters with this letter's first fault, without unprintable characters."""
    words = [word for option, value in _first_fault(letter).items() if value for word in (option, value)]
    return words if all(map(str.isprintable, words)) else ["--like", letter.origin]


def _command(verb: str, *words: str) -> str:
    return shlex.join(["evidence", "dlq", verb, *words])
