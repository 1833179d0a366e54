"""What happened in one block of a run: its route, its responses, and how it ended."""

import time
from dataclasses import dataclass, field, replace
from typing import Any

from evidence_client.assignments import Route
from evidence_client.events import NOT_USED
from evidence_client.prices import Prices, cost_of
from evidence_client.reading import Reader
from evidence_client.responses import Reply


@dataclass
class Call:
    """The state of one block. It outlives the block if a stream is read afterwards."""

    began_at: float
    """Seconds since the epoch."""
    trace_id: str | None
    started: float = field(default_factory=time.perf_counter)
    reported: Route | None = None
    """The route that the service stated last."""
    names_model: bool = False
    """Whether its model takes precedence over the one in the answer."""
    fallback_used: bool = False
    readers: list[Reader] = field(default_factory=list)
    """Of all model calls, including helpers."""
    answer_reader: Reader | None = None
    raised: type[BaseException] | None = None
    is_measured: bool = False
    has_exited: bool = False
    is_recorded: bool = False

    @property
    def answer(self) -> Reply | None:
        """The reply that the user got."""
        return None if self.answer_reader is None else self.answer_reader.reply

    def report(self, route: Route) -> None:
        """Take the route from the service. If a stream broke or stalled before, something else has answered."""
        self.reported = route
        self.names_model = True
        if self.failed or self.cancelled:
            self.answer_reader = None

    def add_helper(self) -> Reader:
        self.is_measured = True
        reader = Reader()
        self.readers.append(reader)
        return reader

    def add_answer(self, response: object, stated: Route, promised: Route) -> Reader:
        """Return the reader that a response belongs to: chunks and the final message of a stream count once."""
        known = self.reported or promised
        self.names_model = False
        self.reported = Route(
            known.model_route or NOT_USED,
            stated.prompt_version or known.prompt_version,
            stated.retrieval_profile or known.retrieval_profile,
        )

        if self.answer_reader is None or not self.answer_reader.is_continued_by(response):
            self.answer_reader = self.add_helper()
        return self.answer_reader

    @property
    def fell_back(self) -> bool:
        return self.fallback_used or (self.answer is not None and self.answer.fell_back)

    @property
    def failed(self) -> bool:
        if self.raised is not None and issubclass(self.raised, Exception):
            return True
        return self.answer is not None and self.answer.failed

    @property
    def cancelled(self) -> bool:
        """Whether it was interrupted before any output."""
        if self.failed:
            return False
        if self.answer is None:
            return self.raised is not None and self.reported is None
        if self.answer.has_output or self.answer.is_complete:
            return False
        return self.raised is not None or self.answer.is_observed

    @property
    def awaits_stream(self) -> bool:
        """Whether the block has passed on an unread stream, as a web handler does."""
        answer = self.answer
        if self.raised is not None or answer is None or not answer.is_passed_on:
            return False
        return answer.ended_at is None and not answer.is_observed and not answer.has_output

    def route(self, promised: Route) -> Route | None:
        """Return the route of the exposure; None if nothing ran."""
        if self.reported is None:
            return promised if self.raised else None
        if self.answer is not None and self.answer.usage.model and not self.names_model:
            return replace(self.reported, model_route=self.answer.usage.model)
        return self.reported

    def measure(self, prices: Prices | None) -> dict[str, float | None]:
        """Return the metrics of the call. A total is unknown if one of its parts is."""
        ended_at = time.perf_counter()
        first_token_at = None
        if self.answer is not None:
            ended_at = self.answer.ended_at or ended_at
            first_token_at = self.answer.first_token_at

        replies = [reader.reply for reader in self.readers]
        route = self.reported.model_route if self.reported else None
        costs = [cost_of(reply, prices, route if reply is self.answer else None) for reply in replies]
        return {
            "latencyMs": self._milliseconds(ended_at),
            "timeToFirstTokenMs": self._milliseconds(first_token_at),
            "inputTokens": _total([reply.usage.input_tokens for reply in replies]),
            "outputTokens": _total([reply.usage.output_tokens for reply in replies]),
            "estimatedCost": _total(costs),
            **self._endings(),
        }

    def _endings(self) -> dict[str, bool]:
        """Return how the answer ended; nothing if that is unknown, or if the call failed."""
        answer = self.answer
        if answer is None or answer.ending is None or answer.failed:
            return {}
        return {ending: ending == answer.ending for ending in ("refused", "filtered", "truncated")}

    def _milliseconds(self, until: float | None) -> float | None:
        return None if until is None else round((until - self.started) * 1000, 3)


def _total(parts: list[Any]) -> float | None:
    return sum(parts) if parts and None not in parts else None
