"""The decisions of flags: a unit's assignment, a variation's route, and a cache of the latest assignments."""

import json
import math
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, cast

from evidence_client.ids import Id, id_text
from evidence_client.recent import ExpiringCache

DAY_S: Final = 86_400.0
_WIRE_NAMES = {"model_route": "modelRoute", "prompt_version": "promptVersion", "retrieval_profile": "retrievalProfile"}

_UNDECIDED_FLAGS: Final = ContextVar[frozenset[str]]("evidence_undecided_flags", default=frozenset())


@dataclass(frozen=True)
class Route:
    """A model with its prompt version and retrieval profile. A part is None if the variation does not define it."""

    model_route: str | None = None
    prompt_version: str | None = None
    retrieval_profile: str | None = None

    @classmethod
    def promised_by(cls, value: object) -> Route:
        """Return the route in a flag's value. A string names the model. A mapping has the same keys as in flag files.

        Ignores everything else in the value. Raises nothing.
        """
        if isinstance(value, str):
            return cls(model_route=value)
        if not isinstance(value, Mapping):
            return cls()
        parts = {name: value.get(wire_name) for name, wire_name in _WIRE_NAMES.items()}
        return cls(**{name: part for name, part in parts.items() if isinstance(part, str)})


@dataclass(frozen=True)
class Assignment:
    """The variation that a flag assigned to a unit, with everything that events need to know about it.

    It is plain data and checks nothing; errors in it are counted when an event is built from it. Store it with the
    conversation, or send it to another service (`to_json`), to publish outcomes hours later.
    """

    flag_key: str | None
    unit_id: Id
    """A UUID or an integer is kept as its text."""
    variation: str
    assignment_unit: str
    """The kind of unit, such as conversation, user or account."""
    experiment_key: str | None = None
    """The experiment's key. It can be given in addition to the flag key, or instead of it."""
    attributes: Mapping[str, str | float] = field(default_factory=dict)
    segments: Sequence[str] = ()
    reason: str | None = None
    """Why the flag chose this variation."""
    promised: Route = Route()
    """The route that the variation should run; what really ran is reported by the run."""

    def __post_init__(self) -> None:
        """Convert the unit's ID to text."""
        object.__setattr__(self, "unit_id", id_text(self.unit_id))

    def to_json(self) -> str:
        """Return the assignment as one line of JSON. Raises TypeError if JSON cannot represent a field."""
        return json.dumps({**vars(self), "attributes": {**self.attributes}, "promised": vars(self.promised)})

    @classmethod
    def from_json(cls, text: str | bytes | None) -> Assignment | None:
        """Return the assignment that `to_json` wrote, or None for anything else. Raises nothing.

        If you pass None to `Evidence.outcome`, it is counted as skipped (`no_assignment`) and logged.
        """
        try:
            fields = json.loads(text or "")
            return cls(**{**fields, "promised": Route(**fields.pop("promised", {}))})
        except TypeError, ValueError, AttributeError, RecursionError:
            return None


AssignmentList = Sequence[Assignment | None]
"""A list or tuple with the assignments of all flags that one request or outcome is under."""


def as_list[Unit](units: Unit | AssignmentList) -> list[Unit | Assignment | None]:
    """Return one assignment or unit ID, or several assignments, as a list. An empty list stands for no assignment."""
    if type(units) in (list, tuple):  # unlike `isinstance`, this cannot raise
        return [*cast("AssignmentList", units)] or [None]
    return [cast("Unit", units)]


def take_undecided_flags() -> frozenset[str]:
    """Return the flags for which `Assignments.of` has returned None in this thread or task, since the last call."""
    flags = _UNDECIDED_FLAGS.get()
    if flags:
        _UNDECIDED_FLAGS.set(frozenset())
    return flags


def promised_route(assignments: Assignment | AssignmentList | None) -> Route:
    """Return the route that flags promise together. Each part comes from the first assignment that has it."""
    routes = [assignment.promised for assignment in as_list(assignments) if isinstance(assignment, Assignment)]
    if len(routes) == 1:
        return routes[0]

    parts: dict[str, Any] = {}
    for route in routes:
        for name in _WIRE_NAMES:
            if part := getattr(route, name, None):
                parts.setdefault(name, part)
    return Route(**parts)


NamesOfVariations = Mapping[str, str | Mapping[str, str]]


class VariationNames:
    """Translates a flag service's names of variations to the names in the flag files."""

    def __init__(self, names: NamesOfVariations | None) -> None:
        """Take one mapping for all flags, or a mapping per flag key. Names without an entry stay unchanged."""
        self._names = dict(names or {})

    def name(self, flag: str, variant: str) -> str:
        """Return the name of the flag's variation in its flag file."""
        flag_names = self._names.get(flag)
        name = (flag_names if isinstance(flag_names, Mapping) else self._names).get(variant)
        return name if isinstance(name, str) else variant


class Assignments:
    """Caches each unit's last assignment for each flag, for a limited time and in this process only.

    After an evaluation that assigned nothing (an error or a default), runs get no assignment, because the flag did not
    choose their route. Events that are tracked later still belong to the earlier assignment.
    """

    def __init__(
        self,
        flags: Mapping[str, str],
        *,
        attributes: Sequence[str] = (),
        segments: str | None = None,
        most: int = 100_000,
        ttl_s: float = DAY_S,
    ) -> None:
        """Remember the assignments of `flags`, which maps each flag key to its kind of unit, such as "user".

        Name only flags that have a flag file. For a GrowthBook experiment without a feature, use its own key.
        `attributes` names the fields of the evaluation context to publish, and `segments` names the field that
        lists the unit's segments. No other field is published. If the segments are not a list of strings, events are
        dropped as `invalid`, so that an excluded unit cannot count. The cache keeps up to `most` assignments, each for
        `ttl_s` seconds.
        """
        self.flags = dict(flags)
        self._attributes = tuple(attributes)
        self._segments = segments
        # The boolean is False if a later evaluation has assigned nothing.
        self._last: ExpiringCache[tuple[str, str], tuple[Assignment, bool]] = ExpiringCache(most, ttl_s)

    def of(self, flag: str, unit_id: Id) -> Assignment | None:
        """Return the unit's assignment from the flag's last evaluation; None if that evaluation assigned nothing."""
        assignment, is_valid = self._last.get((flag, id_text(unit_id))) or (None, False)
        if is_valid:
            return assignment
        _UNDECIDED_FLAGS.set(_UNDECIDED_FLAGS.get() | {flag})
        return None

    def all_of(self, unit_id: Id) -> list[Assignment]:
        """Return the unit's last assignment for each flag, even if a later evaluation assigned nothing."""
        entries = [self._last.get((flag, id_text(unit_id))) for flag in self.flags]
        return [entry[0] for entry in entries if entry is not None]

    def remember(  # noqa: PLR0913  # the result of an evaluation
        self,
        flag: str,
        unit_id: Id,
        variation: str,
        value: object,
        context: Mapping[str, object],
        *,
        reason: str | None = None,
        is_experiment: bool = False,
    ) -> Assignment:
        """Store and return the assignment of an evaluation; the flag must be one of `flags`."""
        segments: Any = context.get(self._segments, ()) if self._segments else ()
        attributes = {
            name: text for name in self._attributes if (text := _attribute_text(context.get(name))) is not None
        }
        assignment = Assignment(
            flag_key=None if is_experiment else flag,
            experiment_key=flag if is_experiment else None,
            unit_id=unit_id,
            variation=variation,
            assignment_unit=self.flags[flag],
            attributes=attributes,
            segments=tuple(segments) if isinstance(segments, list) else segments,
            reason=reason,
            promised=Route.promised_by(value),
        )
        self._last.put((flag, id_text(unit_id)), (assignment, True))
        return assignment

    def decided_nothing(self, flag: str, unit_id: Id) -> None:
        """Record that the flag's last evaluation assigned nothing to the unit, so that `of` returns None."""
        entry = self._last.get((flag, id_text(unit_id)))
        if entry is not None:
            self._last.put((flag, id_text(unit_id)), (entry[0], False))


def _attribute_text(value: object) -> str | None:
    """Return a string, boolean or finite number as events have it, such as `true`, or `1` for 1.0; otherwise None.

    An assignment may be sent to a service with a client before 0.15.0, which drops events with other attributes.
    """
    if isinstance(value, bool) or (isinstance(value, float) and math.isfinite(value)):
        return json.dumps(value).removesuffix(".0")
    text = id_text(value) if isinstance(value, int) else value
    return text if isinstance(text, str) else None
