"""OpenFeature: turns evaluations into assignments, and tracked events into outcomes. Needs openfeature-sdk.

    assignments = Assignments({"support_answer_model_route": "conversation"}, attributes=["plan"])
    api.set_provider(EvidenceProvider(provider, evidence, assignments))

An evaluation alone is not an exposure, because it does not show what ran: the run records the exposure. An evaluation
assigns nothing if it ends with an error, a default or a disabled flag, if the provider names no variant, or if the
context has no targeting key (which is the unit).

The variation is the provider's variant. Some providers give an index or an ID in place of a name: `variations` maps
these to the names in the flag file, for all flags (`{"0": "control"}`) or by flag key
(`{"support_answer_model_route": {"0": "control"}}`).
"""

from __future__ import annotations  # `inspect.signature` would miss the types that only the type checker imports

import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from openfeature.hook import Hook, HookContext, HookHints
from openfeature.provider import FeatureProvider

from evidence_client.assignments import Assignments, NamesOfVariations, VariationNames
from evidence_client.evidence import Evidence
from evidence_client.guard import never_raises, warn_once

if TYPE_CHECKING:
    from openfeature.evaluation_context import EvaluationContext
    from openfeature.event import ProviderEvent, ProviderEventDetails
    from openfeature.flag_evaluation import FlagEvaluationDetails
    from openfeature.track import TrackingEventDetails

__all__ = ["EvidenceHook", "EvidenceProvider"]

UNDECIDED: Final = frozenset({"ERROR", "DEFAULT", "DISABLED"})
VALUE: Final = "value"  # the metric for the value of a tracked event
_ONE_SIDED_AFTER: Final = 100  # evaluations on each side
_USE_VARIANTS: Final = "in place of a percentage rollout, split the traffic between two named variants"


_contexts: ContextVar[Mapping[str, EvaluationContext | None]] = ContextVar("contexts", default=MappingProxyType({}))
"""The evaluation context of each evaluation in progress, by flag key."""


class EvidenceHook(Hook):
    """Stores the assignments of evaluations. Use it directly only if you cannot wrap the provider.

    Without `EvidenceProvider` it does not see what other hooks add to the evaluation context.
    """

    def __init__(self, assignments: Assignments, variations: NamesOfVariations | None = None) -> None:
        """Store assignments in `assignments`; `variations` maps the provider's variants to the flag file's names."""
        self._assignments = assignments
        self._variations = VariationNames(variations)
        self._results: defaultdict[str, Counter[str | None]] = defaultdict(Counter)
        """For each flag, how often it gave each variant; None stands for its default."""

    def finally_after(
        self,
        hook_context: HookContext,
        details: FlagEvaluationDetails[Any],
        hints: HookHints,  # noqa: ARG002  # the SDK passes this argument by name
    ) -> None:
        """Store the assignment, or record that the evaluation assigned nothing."""
        flag = details.flag_key
        context = _pop_context(flag) or hook_context.evaluation_context
        unit_id = context.targeting_key
        if flag not in self._assignments.flags:
            return
        if not unit_id:
            warn_once(f"{flag} was evaluated without a targeting key, so it assigns nothing; pass the unit's ID")
            return
        reason = None if details.reason is None else str(details.reason)
        if details.error_code is not None or (reason or "").upper() in UNDECIDED:
            self._assignments.decided_nothing(flag, unit_id)
            self._warn_if_one_sided(flag, None)
        elif not details.variant:
            self._assignments.decided_nothing(flag, unit_id)
            warn_once(f"{flag} assigns nothing, because the provider names no variant; {_USE_VARIANTS}")
        else:
            self._warn_if_one_sided(flag, details.variant)
            variation = self._variations.name(flag, details.variant)
            self._assignments.remember(flag, unit_id, variation, details.value, context.attributes, reason=reason)

    def _warn_if_one_sided(self, flag: str, variant: str | None) -> None:
        """Warn of a percentage rollout whose remaining units get the default, as in Unleash and GrowthBook."""
        results = self._results[flag]
        results[variant] += 1
        variants = results.keys() - {None}
        if len(variants) == 1 and min(results[None], results[variants.pop()]) >= _ONE_SIDED_AFTER:
            warn_once(f"{flag} assigns only one variation, and other units get its default; {_USE_VARIANTS}")


class EvidenceProvider:
    """Wraps a provider: adds the hook, and records tracked events as outcomes.

    A tracked event is an outcome of each flag that was evaluated for its targeting key in this process. The event's
    value becomes the metric `value`, and its attributes with booleans and numbers become metrics of the same names.
    If this process has evaluated no flag for that key, the outcome is published without a flag. An event without a
    targeting key is counted as `no_assignment`.
    """

    def __init__(
        self,
        provider: FeatureProvider,
        evidence: Evidence,
        assignments: Assignments,
        variations: NamesOfVariations | None = None,
    ) -> None:
        """Wrap a provider without changing its behaviour. `variations` maps its variants to the flag file's names."""
        self._provider = provider
        self._evidence = evidence
        self._assignments = assignments
        self._hook = EvidenceHook(assignments, variations)
        self.initialize = provider.initialize
        self.shutdown = provider.shutdown
        self.detach = provider.detach
        self.get_metadata = provider.get_metadata
        self.resolve_boolean_details = _with_context(provider.resolve_boolean_details)
        self.resolve_boolean_details_async = _with_context(provider.resolve_boolean_details_async)
        self.resolve_string_details = _with_context(provider.resolve_string_details)
        self.resolve_string_details_async = _with_context(provider.resolve_string_details_async)
        self.resolve_integer_details = _with_context(provider.resolve_integer_details)
        self.resolve_integer_details_async = _with_context(provider.resolve_integer_details_async)
        self.resolve_float_details = _with_context(provider.resolve_float_details)
        self.resolve_float_details_async = _with_context(provider.resolve_float_details_async)
        self.resolve_object_details = _with_context(provider.resolve_object_details)
        self.resolve_object_details_async = _with_context(provider.resolve_object_details_async)

    def attach(self, on_emit: Callable[[FeatureProvider, ProviderEvent, ProviderEventDetails], None]) -> None:
        """Forward the wrapped provider's events as this wrapper's events, because the SDK knows only the wrapper."""
        self._provider.attach(lambda _, event, details: on_emit(self, event, details))

    def get_provider_hooks(self) -> list[Hook]:
        """Return the provider's hooks and `EvidenceHook`."""
        return [*self._provider.get_provider_hooks(), self._hook]

    def track(
        self,
        tracking_event_name: str,
        evaluation_context: EvaluationContext | None = None,
        tracking_event_details: TrackingEventDetails | None = None,
    ) -> None:
        """Record an outcome of each of the unit's assignments; then let the provider track the event."""
        self._record(tracking_event_name, evaluation_context, tracking_event_details)
        self._provider.track(tracking_event_name, evaluation_context, tracking_event_details)

    @never_raises
    def _record(self, event: str, context: EvaluationContext | None, details: TrackingEventDetails | None) -> None:
        unit_id = context.targeting_key if context is not None else None
        assignments = self._assignments.all_of(unit_id or "")
        self._evidence.outcome(assignments or unit_id or None, event, _metrics(details))

    def _on_error(self, error: Exception) -> None:
        self._evidence.fail(error)


def _with_context[**P, R](resolve: Callable[P, R]) -> Callable[P, R]:
    """Wrap a provider's method to store the evaluation context that it receives.

    `EvidenceHook` needs this, because the SDK passes it a context without the additions of other hooks.
    """

    @functools.wraps(resolve)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        _store_context(*args, **kwargs)  # type: ignore[arg-type]  # all resolve methods take these arguments
        return resolve(*args, **kwargs)

    return call


def _store_context(
    flag_key: str,
    default_value: object,  # noqa: ARG001  # as the SDK names it
    evaluation_context: EvaluationContext | None = None,
) -> None:
    _contexts.set({**_contexts.get(), flag_key: evaluation_context})


def _pop_context(flag: str) -> EvaluationContext | None:
    """Remove and return the context of the flag's evaluation; None if no provider was called."""
    contexts = {**_contexts.get()}
    context = contexts.pop(flag, None)
    _contexts.set(contexts)
    return context


def _metrics(details: TrackingEventDetails | None) -> Mapping[str, Any]:
    if details is None:
        return {}
    metrics = {name: value for name, value in details.attributes.items() if hasattr(value, "__float__")}
    return metrics if details.value is None else {**metrics, VALUE: details.value}
