"""What happened in one request: its route, its responses, and how it ended."""

import re
import time
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any, Final

from evidence_client.assignments import Route
from evidence_client.events import NOT_USED
from evidence_client.prices import Prices, cost_of
from evidence_client.reading import ReplyReader
from evidence_client.responses import ModelReply

CACHE: Final = "cache"
"""The model route of a cache hit."""


@dataclass
class CallState:
    """The state of one `with` block of a run. It outlives the block if a stream is read afterwards."""

    began_at: float
    """Seconds since the epoch."""
    trace_id: str | None
    allows_empty: bool = False
    started: float = field(default_factory=time.perf_counter)
    reported: Route | None = None
    """The route that the service stated last."""
    names_model: bool = False
    """Whether the reported route's model takes precedence over the model in the answer."""
    fallback_used: bool = False
    readers: list[ReplyReader] = field(default_factory=list)
    """The response reader of each model call, including helper calls such as a classifier (see `Run.used`)."""
    steps: list[ReplyReader] = field(default_factory=list)
    """The response readers of the model calls that were passed to `Run.answered`."""
    answer_reader: ReplyReader | None = None
    is_cached: bool = False
    stated_settings: dict[str, str] = field(default_factory=dict)
    raised: type[BaseException] | None = None
    is_measured: bool = False
    has_exited: bool = False
    is_recorded: bool = False

    @property
    def answer(self) -> ModelReply | None:
        """The reply that the user got."""
        return None if self.answer_reader is None else self.answer_reader.reply

    def report(self, route: Route) -> None:
        """Record the route that the service reports.

        An earlier failed or cancelled stream no longer counts as the answer. An empty answer does, because services
        also report a route to name the model of the response that they have just passed.
        """
        self.reported = route
        self.names_model = True
        if (self.failed or self.cancelled) and not self.is_empty:
            self.answer_reader = None

    def report_fallback(self, route: Route) -> None:
        if self.is_empty:
            self.answer_reader = None
        self.report(route)
        self.fallback_used = True

    def add_cache_hit(self, promised: Route) -> None:
        self.report(replace(self.reported or promised, model_route=CACHE))
        self.answer_reader = None
        self.is_cached = True
        self.is_measured = True

    def add_helper(self) -> ReplyReader:
        self.is_measured = True
        reader = ReplyReader()
        self.readers.append(reader)
        return reader

    def add_answer(self, response: object, stated: Route, promised: Route) -> ReplyReader:
        """Record a response, and return its `ReplyReader`.

        A stream's chunks and its final message share one reader, so that they count as one model call.
        """
        previous = self.reported or promised
        self.names_model = False
        self.reported = Route(
            previous.model_route or NOT_USED,
            stated.prompt_version or previous.prompt_version,
            stated.retrieval_profile or previous.retrieval_profile,
        )

        if self.answer_reader is None or not self.answer_reader.is_continued_by(response):
            self.answer_reader = self.add_helper()
            self.steps.append(self.answer_reader)
        return self.answer_reader

    @property
    def fell_back(self) -> bool:
        return self.fallback_used or any(step.reply.fell_back for step in self.steps)

    @property
    def failed(self) -> bool:
        if self.raised is not None and issubclass(self.raised, Exception):
            return True
        return self.answer is not None and (self.answer.failed or self.is_empty)

    @property
    def is_empty(self) -> bool:
        """Whether the last reply is empty, and the tool-calling steps that led to it had no text or media either."""
        if self.allows_empty or self.answer is None or not self.answer.is_empty:
            return False
        earlier_replies = (step.reply for step in reversed(self.steps[:-1]))
        same_turn = takewhile(lambda reply: reply.calls_tool, earlier_replies)
        return not any(reply.has_content for reply in same_turn)

    @property
    def cancelled(self) -> bool:
        """Whether the task was cancelled before the answer was complete, or its stream was abandoned before any output.

        asyncio cancels a task in the same way for a deadline and for a user who left, so neither counts as failed.
        """
        if self.failed:
            return False
        if self.answer is None:
            return self.raised is not None and self.reported is None
        if self.answer.calls_tool and self.raised is not None:
            return True
        if self.answer.is_complete:
            return False
        if self.answer.has_output:
            return self.answer.was_interrupted or self.raised not in (None, GeneratorExit)
        return self.raised is not None or self.answer.is_observed

    @property
    def awaits_stream(self) -> bool:
        """Whether the `with` block has left a stream to be read later, as a streaming web handler does."""
        answer = self.answer
        if self.raised is not None or answer is None or not answer.is_passed_on:
            return False
        return answer.ended_at is None and not answer.is_observed and not answer.has_output

    def route(self, promised: Route) -> Route | None:
        """Return the route of the exposure; None if nothing ran."""
        if self.reported is None:
            return promised if self.raised else None
        if self.answer is not None and self.answer.usage.model and not self.names_model:
            return replace(self.reported, model_route=self._stray_model(promised) or self.answer.usage.model)
        return self.reported

    def settings(self, route: Route) -> dict[str, str]:
        """Return the exposure's settings: the stated settings, plus any models that ran but are not in its route."""
        helpers = [reader for reader in self.readers if reader not in self.steps]
        models_by_setting = {
            "stepModels": [] if self.names_model else _models(self.steps),
            "helperModels": _models(helpers),
        }
        settings = dict(self.stated_settings)
        for name, models in models_by_setting.items():
            if other_models := sorted(set(models) - {route.model_route}):
                settings[name] = ",".join(other_models)
        return settings

    def _stray_model(self, promised: Route) -> str | None:
        """Return an unassigned model that answered an earlier step, if the assigned model gave the final answer.

        The exposure would otherwise hide that model.
        """
        models = _models(self.steps)
        if len(set(models)) <= 1 or not _is_same_model(models[-1], promised.model_route):
            return None
        return next((model for model in models if not _is_same_model(model, promised.model_route)), None)

    def measure(self, prices: Prices | None) -> dict[str, float | None]:
        """Return the metrics of the call. A total is unknown if any model call's value is unknown."""
        ended_at = time.perf_counter()
        first_token_at = None
        if self.answer is not None:
            first_token_at = self.answer.first_token_at
            was_interrupted = self.raised is not None and (self.failed or self.cancelled)
            if not was_interrupted:
                ended_at = self.answer.ended_at or ended_at

        replies = [reader.reply for reader in self.readers]
        route = self.reported.model_route if self.reported else None
        costs = [cost_of(reader.reply, prices, route if reader in self.steps else None) for reader in self.readers]
        return {
            "latencyMs": self._milliseconds(ended_at),
            "timeToFirstTokenMs": self._milliseconds(first_token_at),
            "inputTokens": self._total([reply.usage.input_tokens for reply in replies]),
            "outputTokens": self._total([reply.usage.output_tokens for reply in replies]),
            "estimatedCost": self._total(costs),
            "modelCalls": self._total([1 + len(reply.earlier_models) for reply in replies]),
            **self._endings(),
        }

    def _endings(self) -> dict[str, bool]:
        """Return how the answer ended, as far as that is known; nothing after an error."""
        answer = self.answer
        if answer is None or answer.failed:
            return {}
        if answer.ending is None:
            return {"empty": True} if self.is_empty else {}
        endings = {ending: ending == answer.ending for ending in ("refused", "filtered", "truncated")}
        return endings | {"empty": self.is_empty}

    def _milliseconds(self, until: float | None) -> float | None:
        return None if until is None else round((until - self.started) * 1000, 3)

    def _total(self, parts: list[Any]) -> float | None:
        is_known = (parts or self.is_cached) and None not in parts
        return sum(parts) if is_known else None


def _models(readers: list[ReplyReader]) -> list[str]:
    """Return the models that answered these calls, in order."""
    replies = [reader.reply for reader in readers if not reader.reply.failed]
    return [model for reply in replies for model in (*reply.earlier_models, reply.usage.model) if model]


def _is_same_model(model: str, assigned: str | None) -> bool:
    """Return whether a response names the assigned model, perhaps with a provider or a date."""
    name = re.escape((assigned or "").rpartition("/")[2])
    return re.fullmatch(rf"(.*/)?{name}([-@][0-9-]{{3,}})?", model) is not None
