"""Finds the commands that settle a dead letter, and the others of its kind.

A correction is suggested only if the worker's own validator accepts the corrected record.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from contracts.columns import Kind
from contracts.dead_letters import DeadLetter, RecordRefusal, read_problems, wrong_field
from contracts.durations import HOUR, MINUTE
from contracts.events import MODELS
from contracts.flags import Contract, ContractBook, Metric
from contracts.lookalikes import closest_name
from contracts.records import Record
from contracts.times import MAX_TIME, to_microseconds
from contracts.wire_forms import FIELD_READERS
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.decisions import replay_headers, suggest_shift
from pipeline.decode.validator import RecordValidator, extract_names
from pipeline.runtime.settings import Settings

_MAX_CORRECTIONS: Final = 4  # in one command
_MAX_ALTERNATIVES: Final = 4
_ZONE_STEP: Final = 15 * MINUTE
_MAX_ZONE_OFFSET: Final = 14 * HOUR
_PUBLISH_DELAY: Final = 2 * MINUTE

_REPLAY_FIRST: Final = {
    "unknown_flag": "If {flag} is a flag of its own, add its flag file, then",
    "unknown_variation": "If {variation} is a variation of its own, add it to the flag file, then",
    "too_large": "If such records are intended, raise EVIDENCE_MAX_VALUE_BYTES here and in the workers, then",
}
_NO_REPLAY: Final = {
    "late": "Readouts count late records without a replay. To hide them",
    "no_exposure": "These count once their exposures arrive, without a replay. To hide them",
}


class Advice(NamedTuple):
    """A command, and when to use it."""

    when: str
    command: str


class _Step(NamedTuple):
    """One option of `evidence dlq replay`, and what it assumes."""

    option: str
    value: str
    assumption: str


@dataclass(frozen=True, slots=True)
class Adviser:
    """Advises on the dead letters of one kind of event, by the current flag files."""

    settings: Settings
    book: ContractBook
    kind: Kind

    def advise(self, letter: DeadLetter) -> list[Advice]:
        """Return at least one command, the most likely first."""
        selection = _selection(letter)
        if letter.reason in _NO_REPLAY:
            return [Advice(_NO_REPLAY[letter.reason], _command("dismiss", *selection))]

        selection += ["--variation", str(letter.variation)] if _names_variation(letter) else []
        advice = []
        for steps in [] if letter.cut else [*self._repairs(letter, [])][:_MAX_ALTERNATIVES]:
            assumptions = " and ".join(step.assumption for step in steps)
            options = [word for step in steps for word in (step.option, step.value)]
            when = f"If {assumptions}" if steps else "The record is valid now. To replay all of its kind"
            advice.append(Advice(when, _command("replay", *selection, *options)))
            if not steps:
                return advice

        if letter.reason in _REPLAY_FIRST and not letter.cut:
            when = _REPLAY_FIRST[letter.reason].format(flag=letter.flag, variation=letter.variation)
            advice.append(Advice(when, _command("replay", *selection)))
        when = "Only the service can send these events again. After you have fixed it, hide them"
        return advice or [Advice(when, _command("dismiss", *_selection(letter)))]

    def _repairs(self, letter: DeadLetter, steps: list[_Step]) -> Iterator[list[_Step]]:
        """Yield each way to continue `steps` until the record is valid."""
        correction = self._correction(steps)
        corrected = correction.apply(letter, self.kind)
        record = Record(0, letter.timestamp_us // 1_000, 0, corrected.key, corrected.value, replay_headers(corrected))
        verdict = RecordValidator(self.book, self.settings.max_value_bytes, MAX_TIME).validate(self.kind, record, 0)

        if not isinstance(verdict, RecordRefusal):
            ahead = (verdict.event.timestamp or letter.timestamp_us) - min(letter.timestamp_us, letter.failed_at_us)
            if letter.reason == "future_timestamp" or ahead > self.settings.max_future:
                steps = [*steps, _Step("--shift", suggest_shift(ahead), "the service's clock was ahead by this much")]
            yield steps
        elif len(steps) < _MAX_CORRECTIONS:
            fields = RecordCorrection(book=self.book).fields_of(corrected, self.kind)
            for step in self._steps(verdict, _Sent(fields, extract_names(record, self.book).unit, letter.timestamp_us)):
                if step not in steps:
                    yield from self._repairs(letter, [*steps, step])

    def _correction(self, steps: list[_Step]) -> RecordCorrection:
        values = {option: [step.value for step in steps if step.option == option] for option in ("--set", "--rename")}
        zone = next((step.value for step in steps if step.option == "--zone"), None)
        return RecordCorrection.parse(values["--set"], None, self.book, values["--rename"], zone)

    def _steps(self, refusal: RecordRefusal, sent: "_Sent") -> Iterator[_Step]:
        """Yield the corrections that may remove a record's first fault."""
        name = wrong_field(refusal.details)
        if name is None and refusal.reason == "schema_violation":  # a rule between fields
            name = "variation" if sent.text("flagKey") or sent.text("experimentKey") else "flagKey"
        if not sent.fields or name is None or name not in FIELD_READERS[self.kind]:
            return
        value = sent.text(name)

        if name == "timestamp":
            yield _timestamp_step(value, sent.published_at)
        elif not value and (old := sent.misnamed(name, self.kind)):
            yield _Step("--rename", f"{old}={name}", f"{old} is the {name}")
        elif choices := self._choices(name, value, sent):
            yield from (_Step("--set", f"{name}={choice}", _means(name, value, choice)) for choice in choices)
        elif _is_optional(self.kind, name) and read_problems(refusal.details)[0]["type"] != "missing":
            yield _Step("--set", f"{name}=", f"{name} can be left out")

    def _choices(self, name: str, value: str, sent: "_Sent") -> list[str]:
        """Return the values that a wrong or missing field may stand for."""
        contract = self.book.flags.get(sent.text("flagKey")) or self.book.experiments.get(sent.text("experimentKey"))
        choices: Sequence[str | None] = ()
        if name == "flagKey" and value:
            choices = [closest_name(value, self.book.flags)]
        elif name == "flagKey":
            choices = [key for key, other in self.book.flags.items() if sent.text("variation") in other.variations]
        elif name == "experimentKey":
            choices = [contract.experiment_key if contract else closest_name(value, self.book.experiments)]
        elif name == "variation" and contract and value:
            choices = _variations_like(value, contract)
        elif name == "assignmentUnit" and contract:
            choices = [contract.unit]
        elif name == "event":
            choices = _events_like(sent.fields, self.kind, [contract] if contract else [*self.book])
        elif name == "severity":
            choices = ["warning", "severe", "info"]
        return [choice for choice in choices if choice]


class _Sent(NamedTuple):
    """What a refused record says."""

    fields: Mapping[str, Any]
    unit: str | None
    """Its unit ID, or else its key."""
    published_at: int

    def text(self, name: str) -> str:
        """Return a field as text, under any of its spellings; empty if it is absent."""
        values = (value for other, value in self.fields.items() if other.replace("_", "").lower() == name.lower())
        return next((str(value) for value in values if value is not None), "")

    def misnamed(self, name: str, kind: Kind) -> str | None:
        """Return the custom field that seems to hold a missing field: by its name, or because it equals the key."""
        others = {other: value for other, value in self.fields.items() if other not in FIELD_READERS[kind] and value}
        as_key = (other for other, value in others.items() if name == "unitId" and str(value) == self.unit)
        return next(as_key, None) or closest_name(name, others)


def _timestamp_step(value: str, published_at: int) -> _Step:
    """Use the time of publication, unless a time without a zone is earlier, and no zone explains the difference."""
    with suppress(ValueError, OverflowError):
        stated = datetime.fromisoformat(value)
        delay = published_at - to_microseconds(stated.replace(tzinfo=UTC))
        is_live = delay <= _MAX_ZONE_OFFSET and (delay + _PUBLISH_DELAY) % _ZONE_STEP <= 2 * _PUBLISH_DELAY
        if stated.tzinfo is None and delay > 0 and not is_live:
            return _Step("--zone", "UTC", "the times are in UTC")
    return _Step("--set", "timestamp=", "the events were published when they happened")


def _variations_like(value: str, contract: Contract) -> list[str]:
    """Return the variation with this model or a similar name, or else all variations."""
    by_model = [name for name, route in contract.variations.items() if route.model_route == value]
    return by_model or [*filter(None, [closest_name(value, contract.variations)])] or [*contract.variations]


def _events_like(fields: Mapping[str, Any], kind: Kind, contracts: list[Contract]) -> list[str]:
    """Return the names of the outcomes whose metrics read one of these fields. Other kinds can have any name."""
    if kind != "outcome":
        return [kind]
    metrics = [metric for contract in contracts for metric in contract.all_metrics if isinstance(metric, Metric)]
    return sorted({metric.event for metric in metrics if metric.reads == "outcome" and metric.field in fields})


def _is_optional(kind: Kind, name: str) -> bool:
    """Return whether an event without this field still counts for the same flag and variation."""
    required = {str(info.alias) for info in MODELS[kind].model_fields.values() if info.is_required()}
    return name not in (required - {"fallbackUsed"}) | {"flagKey", "variation"}


def _means(name: str, value: str, choice: str) -> str:
    return f"{value[:60]} means {choice}" if value else f"{name} is always {choice}"


def _names_variation(letter: DeadLetter) -> bool:
    return letter.reason == "unknown_variation" and bool(letter.variation) and "--at" not in _selection(letter)


def _selection(letter: DeadLetter) -> list[str]:
    """Return the options that select the letters of the same kind, or this letter if its names cannot be typed."""
    field = wrong_field(letter.details) if letter.reason == "schema_violation" else None
    if not all(name.isprintable() for name in (letter.flag, letter.variation, field) if name):
        return ["--at", letter.origin]
    options = {"--reason": letter.reason, "--flag": letter.flag, "--field": field}
    return [word for option, value in options.items() if value for word in (option, value)]


def _command(verb: str, *words: str) -> str:
    return shlex.join(["evidence", "dlq", verb, *words])
