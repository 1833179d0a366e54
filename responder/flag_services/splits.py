"""The interface of the flag services that can set a release's split, and what a flag's targeting means for a release.

A release understands one shape of targeting: rules that each serve one variation, and then one percentage split. Each
service translates its own format to and from `Targeting`.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, takewhile
from typing import Any, Final, Protocol, runtime_checkable

from contracts.flag_files.exclusions import AttributeValue
from contracts.flags import variations_serving
from contracts.releases.planned_flags import PlannedFlag, describe_route
from contracts.releases.steps import Split, Step
from responder.flag_services.rollback import RollbackRefused, rollback_target

SEED_PREFIX: Final = "release-"


class UnfitTargeting(RollbackRefused):
    """A release cannot work with a flag as it is, so it leaves the flag alone."""

    def __init__(self, problem: str, targeting: Targeting | None = None) -> None:
        super().__init__(problem)
        self.targeting = targeting
        """What could be read of the flag. It still shows which variations have users."""


def not_understood(problem: str, targeting: Targeting | None = None) -> UnfitTargeting:
    return UnfitTargeting(f"the flag's targeting is not understood: {problem}", targeting)


@dataclass(frozen=True, slots=True)
class TargetingRule:
    """A rule before the percentage split."""

    variation: str | None
    """The variation that it serves, by the flag file's name; None if it serves several."""
    segments: Sequence[AttributeValue] = ()
    """The users that it matches; empty unless its only condition is a list of values of one attribute."""
    native: Any = None
    """The rule in the service's format; None for a rule that does not exist yet."""

    @property
    def attribute(self) -> str:
        """The attribute that all segments of the rule share."""
        return self.segments[0].attribute

    @property
    def values(self) -> list[str | None]:
        return [segment.value for segment in self.segments]


@dataclass(frozen=True, slots=True)
class Targeting:
    """How a flag assigns its variations."""

    rules: Sequence[TargetingRule]
    weights: Sequence[tuple[str, float]]
    """The percentage split, by the flag file's names."""
    variations: Sequence[str]
    """All variations that the split can serve."""
    is_on: bool
    revision: str
    native: Any
    """What the service needs to write the flag back."""
    conditions: Any = None
    """Further conditions that limit who takes part in the split, in the service's format."""
    default: str | None = None
    """The variation for a flag that is off, or for a user whom the split cannot assign, if the service has one."""
    targeted: Collection[str] = ()
    """The variations of users who are targeted individually."""

    @property
    def audiences(self) -> dict[str, Split]:
        """Who gets each variation while the flag is on. A split is empty if its users are no share and no segment."""
        total = sum(weight for _, weight in self.weights) or 1
        names = {name for name, weight in self.weights if weight}
        names.update(self.targeted, (rule.variation for rule in self.rules if rule.variation))

        audiences = {}
        for name in sorted(names):
            share = sum(weight for other, weight in self.weights if other == name) / total
            segments = [segment for rule in self.rules if rule.variation == name for segment in rule.segments]
            audiences[name] = Split.of(share, segments)
        return audiences


@dataclass(frozen=True, slots=True)
class ServiceSplit:
    """The split that a flag service has now. If the flag is off, it is the split that the flag would have when on."""

    split: Split
    other_rules: str
    """A fingerprint of the rules that a release keeps as they are."""
    targeting: Targeting

    @property
    def served(self) -> Split:
        """Who gets the candidate now."""
        return self.split if self.targeting.is_on else self.split.stopped()

    def serves(self, split: Split) -> bool:
        """Return whether the flag is on and has this split. A person's own rules may exclude further segments."""
        has_same_users = (self.split.share, self.split.included) == (split.share, split.included)
        return self.targeting.is_on and has_same_users and {*split.excluded} <= {*self.split.excluded}

    def has_taken(self, flag: PlannedFlag, step: Step) -> bool:
        """Return whether the flag is as a step leaves it."""
        return self.serves(step.split) and new_default(flag, step, self.targeting) is None

    def __str__(self) -> str:
        return f"it serves the candidate to {self.split}" if self.targeting.is_on else "it is off"


@runtime_checkable
class SplitService(Protocol):
    """A flag service that can take the steps of a release. Both methods raise like `FlagService.roll_back`."""

    def read_split(self, flag: PlannedFlag) -> ServiceSplit | None:
        """Return the flag's split; None if the service cannot be read."""

    def set_split(self, flag: PlannedFlag, step: Step, current: Any) -> None:  # noqa: ANN401 - what `read_split` gave
        """Set the step's split, unless the flag has changed since `read_split` returned `current`."""


def interpret_targeting(flag: PlannedFlag, targeting: Targeting) -> ServiceSplit:
    """Return the split that a flag's targeting stands for: the candidate's share, and who is included or excluded.

    A rule that serves the candidate includes its segments, and a rule that serves another variation excludes its
    segments. Other rules are only fingerprinted. Raises UnfitTargeting if it is unclear who gets the candidate.
    """
    for required in (flag.control, flag.candidate):
        if required not in targeting.variations:
            missing = f"the flag service has no variation {describe_route(flag.file, required)} for the flag's split"
            raise UnfitTargeting(f"{missing}; add it under that name, with a fixed share of 0%", targeting)
        if targeting.variations.count(required) > 1:
            raise not_understood(f"several variations stand for {required}; give one of them that name", targeting)

    included: list[AttributeValue] = []
    excluded: list[AttributeValue] = []
    other_rules = []
    for number, rule in enumerate(targeting.rules, 1):
        if rule.variation is None:
            raise not_understood(
                f"rule {number} has a split of its own; keep only one split, after all rules", targeting
            )
        if rule.variation == flag.candidate and not rule.segments:
            fix = "remove it, and name its users by one attribute in release.internal"
            raise not_understood(
                f"rule {number} serves {flag.candidate} under a condition of its own; {fix}", targeting
            )

        if rule.variation == flag.candidate:
            included += rule.segments
        elif included or not rule.segments:  # the first matching rule wins, so it would miss the included users
            other_rules.append(rule.native)
        else:
            excluded += rule.segments

    # Users whom the flag file leaves out of the test may try the candidate, until a step excludes them from it.
    approved = flag.step_log.split
    testers = {*flag.exclusions} - {*approved.included, *approved.excluded}
    split = Split.of(_candidate_share(flag, targeting), {*included} - testers, excluded)
    other_rules_json = json.dumps([other_rules, targeting.conditions], sort_keys=True, default=str)
    return ServiceSplit(split, hashlib.sha256(other_rules_json.encode()).hexdigest()[:16], targeting)


def rules_for(flag: PlannedFlag, split: Split, current: Targeting) -> list[TargetingRule]:
    """Return the rules that a split needs: the current rules, with new exclusions and inclusions.

    A new exclusion goes just before the first rule that serves the candidate. So users whom a person's rule keeps out
    of the feature stay out. A rollback turns the rule for internal users into an exclusion; only that rule is dropped.
    """
    internal_users = {segment for step in flag.records for segment in step.split.included} - {*split.excluded}

    def is_left_by_rollback(rule: TargetingRule) -> bool:
        return rule.variation != flag.candidate and bool(rule.segments) and {*rule.segments} <= internal_users

    kept = [rule for rule in current.rules if not is_left_by_rollback(rule)]
    leading = [*takewhile(lambda rule: rule.variation != flag.candidate, kept)]
    inclusions = [rule for rule in kept if rule.variation == flag.candidate]
    return [
        *leading,
        *_missing_rules(split.excluded, flag.control, leading),
        *kept[len(leading) :],
        *_missing_rules(split.included, flag.candidate, inclusions),
    ]


def weights_for(
    flag: PlannedFlag, split: Split, current: Targeting, total: int, *, first: str | None = None
) -> list[tuple[str, int]]:
    """Return the whole-number weights of a split, which add up to `total`.

    While both variations have users, their order stays as it is. Otherwise every user of the candidate would lose it.
    A new split begins with the variation `first`, if the service needs that.
    """
    weights = {flag.candidate: round(split.share * total)}
    weights[flag.control] = total - weights[flag.candidate]
    served = [name for name, weight in current.weights if weight]
    preferred = [first, *weights] if first else [name for name, _ in current.weights]
    # Take the order from the first of these lists that has both variations.
    order = next(names for names in (served, preferred, [*weights]) if weights.keys() <= {*names})
    return [(name, weights[name]) for name in dict.fromkeys(order) if name in weights]


def new_default(flag: PlannedFlag, step: Step, current: Targeting) -> str | None:
    """Return the variation that replaces a retired default of the flag service; None if the default stays.

    A variation without a route, such as `false`, may mean that the feature is off. It stays the default.
    """
    route = flag.file.variations.get(current.default or "")
    if route is None or not route.parts or step.kind == "exclude":
        return None
    if step.kind == "finish":
        return flag.candidate if current.default in {flag.control, *flag.file.flag.retired} else None
    return flag.control if current.default in flag.file.flag.retired else None


def new_seed(flag: PlannedFlag, step: Step, current: ServiceSplit) -> str | None:
    """Return the seed with which a later release draws its users afresh; None if the flag's seed stays.

    Otherwise the same users would be in every canary, and carry the effects of one candidate into the next test.
    """
    is_later_release = any(earlier.experiment_key != step.experiment_key for earlier in flag.step_log.taken)
    if not is_later_release or current.served.share or not step.split.share:
        return None
    return SEED_PREFIX + hashlib.sha256(f"{step.flag_key} {step.experiment_key}".encode()).hexdigest()[:12]


def name_variations(flag: PlannedFlag, variations: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the flag file's name for each of a service's variations, matched by its name or else by its value."""
    service_names = [str(variation.get("name")) for variation in variations]
    names = []
    for name, variation in zip(service_names, variations, strict=True):
        value = variation.get("value")
        by_value = variations_serving(flag.file, value if isinstance(value, str) else json.dumps(value))
        # A name that another of the service's variations already has cannot be matched by value.
        unclaimed = [file_name for file_name in by_value if file_name not in service_names]
        unclaimed.sort(key=flag.file.flag.retired.__contains__)  # a new candidate may repeat a retired route
        is_matched_by_value = unclaimed and name not in flag.file.variations
        names.append(unclaimed[0] if is_matched_by_value else name)
    return names


def only_variation(served: set[str]) -> str | None:
    """Return the variation of a rule that serves exactly one; otherwise None."""
    return next(iter(served)) if len(served) == 1 else None


def segments_of(attribute: object, values: object) -> list[AttributeValue]:
    """Return the users that the condition "attribute is one of values" matches; none if it is not about plain text."""
    if isinstance(attribute, str) and isinstance(values, list) and all(isinstance(value, str) for value in values):
        return [AttributeValue(attribute, value) for value in values]
    return []


def _missing_rules(
    segments: Iterable[AttributeValue], variation: str, existing: Sequence[TargetingRule]
) -> list[TargetingRule]:
    """Return the rules for the sorted segments that no existing rule matches, with one rule per attribute."""
    matched = {segment for rule in existing for segment in rule.segments}
    missing = [segment for segment in segments if segment not in matched]
    return [TargetingRule(variation, [*group]) for _, group in groupby(missing, lambda segment: segment.attribute)]


def _candidate_share(flag: PlannedFlag, targeting: Targeting) -> float:
    """Return the candidate's share of a percentage split: 0.05 for the weights 5 and 95.

    Raises UnfitTargeting if the split serves a third variation, or lists a variation twice beside the
    candidate.
    """
    weights = targeting.weights
    served = [name for name, weight in weights if weight]
    # After a rollback, the rollback target stands in the candidate's place.
    expected = {flag.control, flag.candidate if flag.candidate in served else rollback_target(flag.file)}
    if others := sorted({*served} - expected):
        raise not_understood(f"its split also serves {others[0]}; a release compares only two variations", targeting)
    has_repeated_variation = len(served) > len({*served})
    if not served or (flag.candidate in served and has_repeated_variation):
        raise not_understood("its split must give each variation one range; simplify it", targeting)
    candidate_weight = sum(weight for name, weight in weights if name == flag.candidate)
    return candidate_weight / sum(weight for _, weight in weights)
