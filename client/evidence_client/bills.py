"""Lists a request's model calls, and adds up their tokens and cost. A total is unknown if any call's value is."""

import math
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from evidence_client.events import MAX_NAME_LENGTH, NOT_USED, Body
from evidence_client.guard import warn_once
from evidence_client.prices import NoPrice, Prices, cost_of
from evidence_client.reading import ReplyReader
from evidence_client.responses import ModelReply

_TOTALS: Final = ("inputTokens", "cachedInputTokens", "outputTokens", "estimatedCost")
_PARTS: Final = ("cacheWriteTokens", "reasoningTokens")
"""Parts of the input and the output. Most calls have none, so they are published only above 0."""


@dataclass
class Bill:
    """The calls so far."""

    prices: Prices | None
    calls: list[Body] = field(default_factory=list)
    """The elements of `evidence.calls`."""
    billed: list[Body] = field(default_factory=list)
    """The calls that count in the totals: all but those that failed before any output or usage."""
    call_counts: list[int | None] = field(default_factory=list)
    """The parts of `modelCalls`."""
    has_cache_hit: bool = False
    has_reported_zero: bool = False
    """Whether a call's cost is 0 only by its response. Gateways also report that for a model without a price."""
    sources: list[tuple[Body, ReplyReader, ModelReply]] = field(default_factory=list)
    """Where each measured call was read. Its latency is only computed for a list."""
    gaps: list[str] = field(default_factory=list)
    """Why the cost is unknown, where an SDK has hidden model calls; each text includes the fix."""

    def add(self, reader: ReplyReader, *, is_route_stated: bool, empty_reply: ModelReply | None) -> None:
        """Add the calls of one response. With `is_route_stated`, its route overrides models that are only declared."""
        calls_before = len(self.calls)
        for replies, is_helper in ((reader.replies.steps, reader.is_helper), (reader.replies.helpers, True)):
            route = None if is_helper else reader.route
            for reply in replies:
                if reply.is_cache_hit:
                    self.has_cache_hit = True
                    continue
                model = route if is_route_stated and reply.is_model_declared else reply.usage.model or route
                ending = "empty" if reply is empty_reply else reader.ending_of(reply)
                call = self.add_unread(model, ending, reply.error_type, is_helper=is_helper or reply.is_compaction)
                self._measure(call, reader, reply, model)
                self.sources.append((call, reader, reply))

        if reader.cost is None:
            return
        if len(self.calls) == calls_before:  # the service says that its cache hit was not free
            self.add_unread(reader.reply.usage.model).update(dict.fromkeys(_TOTALS, 0))
        self.calls[-1]["estimatedCost"] = _as_cost(reader.cost)

    def add_unread(
        self, model: object, ending: str | None = None, error_type: str | None = None, *, is_helper: bool = False
    ) -> Body:
        """Add a call without tokens and cost, and return it."""
        is_named = isinstance(model, str) and model != NOT_USED and 0 < len(model) <= MAX_NAME_LENGTH
        call = {
            "model": model if is_named else None,
            "helper": is_helper or None,
            "ending": ending,
            "errorType": error_type if ending == "failed" else None,
        }
        self.calls.append(call)
        self.billed.append(call)
        return call

    def count_failed_steps(self) -> None:
        """Let failed steps make the totals unknown. Otherwise a timeout and an apology would look cheap."""
        self.billed = [call for call in self.calls if not call["helper"] or call in self.billed]

    def remove_repeats(self) -> None:
        """Leave out the calls that an inner run has published."""
        if any("repeats" in call for call in self.calls):
            self.calls = [call for call in self.calls if "repeats" not in call]
            self.billed = [call for call in self.billed if "repeats" not in call]
            self.call_counts = [1] * len(self.billed)

    def totals(self) -> dict[str, float | None]:
        """Return the totals. They are unknown if every call has failed, since 0 would make failures look cheap."""
        totals: dict[str, float | None] = {}
        if self.billed or self.has_cache_hit:
            totals = {name: _total([call.get(name) for call in self.billed]) for name in _TOTALS}
            totals |= {name: sum(call.get(name) or 0 for call in self.billed) or None for name in _PARTS}
        if totals.get("estimatedCost") == 0 and not self.has_reported_zero:
            totals["freeCall"] = True
        if self.call_counts or self.has_cache_hit:
            totals["modelCalls"] = _total(self.call_counts)
        return totals

    def listed_calls(self) -> list[Body]:
        for call, reader, reply in self.sources:
            call["latencyMs"] = reader.latency_ms(reply)
        return [{name: value for name, value in call.items() if value is not None} for call in self.calls]

    def _measure(self, call: Body, reader: ReplyReader, reply: ModelReply, model: str | None) -> None:
        usage = reply.usage
        if not reader.is_failure:
            self.call_counts.append(reply.model_calls)
        has_bill = usage.input_tokens is not None or reply.stated_cost is not None or reader.cost is not None
        if reply.failed and not reply.has_output and not has_bill:
            self.billed.pop()
            return

        call["inputTokens"] = usage.input_tokens
        call["cachedInputTokens"] = None if usage.input_tokens is None else usage.cache_read_tokens
        call["outputTokens"] = usage.output_tokens
        call["cacheWriteTokens"] = usage.cache_write_tokens or None
        call["reasoningTokens"] = (usage.output_tokens and usage.reasoning_tokens) or None
        # A cost that the service has passed for several calls is booked on the last of them.
        call["estimatedCost"] = _as_cost(self._price(reply, model, reader.route)) if reader.cost is None else 0

    def _price(self, reply: ModelReply, model: str | None, route: str | None) -> float | None:
        try:
            cost = cost_of(reply, model, route, self.prices)
        except NoPrice as reason:
            if reply.bill_gap:
                self.gaps.append(reply.bill_gap)
            elif reply.usage.output_tokens is not None:
                warn_once(f"a call of {model} has no cost, because {reason}")
            elif reply.is_complete and not reply.failed and reply.usage.model:
                warn_once(f"a call of {model} has no cost, because it reports no usage; in a stream, set include_usage")
            return None

        if cost == 0:
            own_cost = None
            with suppress(NoPrice):
                own_cost = cost_of(replace(reply, stated_cost=None), model, route, self.prices)
            self.has_reported_zero |= own_cost != 0
        return cost


def _as_cost(cost: Any) -> float | None:  # noqa: ANN401 - whatever the service has passed
    try:
        return float(cost) if math.isfinite(float(cost)) else None
    except OverflowError, TypeError, ValueError:
        return None


def _total(parts: list[Any]) -> float | None:
    return None if None in parts else sum(parts)
