"""Adds up the tokens and cost of a request's model calls. A total is unknown if any call's value is unknown."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from evidence_client.guard import warn_once
from evidence_client.prices import Prices, cost_of
from evidence_client.reading import ReplyReader
from evidence_client.responses import ModelReply


@dataclass
class Bill:
    """The totals so far; None is unknown."""

    prices: Prices | None
    input_tokens: float | None = 0
    output_tokens: float | None = 0
    cost: float | None = 0
    model_calls: float | None = 0
    gaps: list[str] = field(default_factory=list)
    """Why the cost is unknown, where an SDK has hidden model calls; each text includes the fix."""

    def add(self, reader: ReplyReader, route: str | None, *, is_route_stated: bool) -> None:
        """Add the calls of one response. `route` is the model of steps that name none, or only declare one."""
        costs = []
        for replies, model in ((reader.replies.steps, route), (reader.replies.helpers, None)):
            for reply in replies:
                if reply.is_cache_hit:
                    continue
                self.input_tokens = _total([self.input_tokens, reply.usage.input_tokens])
                self.output_tokens = _total([self.output_tokens, reply.usage.output_tokens])
                self.model_calls = _total([self.model_calls, reply.model_calls])
                if reader.cost is None:
                    is_overridden = is_route_stated and reply.is_model_declared
                    costs.append(self._price(reply, model if is_overridden else reply.usage.model or model))
        self.cost = _total([self.cost, *(costs if reader.cost is None else [reader.cost])])

    def _price(self, reply: ModelReply, model: str | None) -> float | None:
        cost = cost_of(reply, model, self.prices)
        if cost is not None:
            return cost

        if reply.bill_gap:
            self.gaps.append(reply.bill_gap)
        elif reply.usage.output_tokens is not None:
            warn_once(
                f"a call of {model} has no cost, because a price is unknown; "
                "pass prices= to Evidence or cost= to answered(); for a vendor's prices, install the extra `prices`"
            )
        elif reply.is_complete and not reply.failed and reply.usage.model:
            warn_once(f"a call of {model} has no cost, because it reports no usage; in a stream, set include_usage")
        return None


def _total(parts: Iterable[Any]) -> float | None:
    try:
        return sum(part if isinstance(part, int) else float(part) for part in parts)
    except (TypeError, ValueError):  # None, or a caller's cost that is no number
        return None
