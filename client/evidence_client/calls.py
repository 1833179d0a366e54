"""What happened in one request: its route, its responses, and how it ended."""

import re
import time
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Final

from evidence_client import errors
from evidence_client.assignments import Route
from evidence_client.bills import Bill
from evidence_client.events import MAX_LISTED_CALLS, NOT_USED, Body
from evidence_client.nesting import Nesting
from evidence_client.prices import Prices, is_known_model
from evidence_client.reading import ReplyReader
from evidence_client.request_ids import RunIds
from evidence_client.responses import ModelReply, RequestMemory
from evidence_client.runners import log_of

CACHE: Final = "cache"
"""The model route of a cache hit."""

_NO_MODEL: Final = re.compile(
    r"static/.*|(faq|canned|apology|static|template|rules|human|none)([-_:/ ]\D*)?", re.IGNORECASE
)
"""The routes that answer without a model. Any other name may be that of a private model."""

_LATEST_CALL: Final[ContextVar[tuple[int, int] | None]] = ContextVar("evidence_latest_call", default=None)
"""The latest call that this thread or task has reported: its request's number, and its position in that request."""


@dataclass
class CallState:
    """The state of one `with` block of a run. It outlives the block if a stream is read afterwards."""

    began_at: float
    """Seconds since the epoch."""
    trace_id: str | None
    allows_empty: bool = False
    user_request_id: str | None = None
    ids: RunIds = field(default_factory=RunIds)
    started: float = field(default_factory=time.perf_counter)
    memory: RequestMemory = field(default_factory=RequestMemory)
    nesting: Nesting = field(default_factory=Nesting)
    reported: Route | None = None
    """The route that the service stated last."""
    names_model: bool = False
    """Whether the reported route's model takes precedence over the model in the answer."""
    fallback_used: bool = False
    readers: list[ReplyReader] = field(default_factory=list)
    """A reader for each response, stream or result, including those of helper calls and of failed calls."""
    steps: list[ReplyReader] = field(default_factory=list)
    """The readers of what was passed to `Run.answered`."""
    answer_reader: ReplyReader | None = None
    is_cached: bool = False
    is_executed: bool = False
    """Whether the service has reported an answer without its response."""
    stated_settings: dict[str, str] = field(default_factory=dict)
    replied_at: float | None = None
    """When the service gave the answer to its user, if it has reported that."""
    raised: type[BaseException] | None = None
    has_failed_call: bool = False
    """Whether the service has declared a failed call, and no answer since."""
    is_measured: bool = False
    has_exited: bool = False
    is_recorded: bool = False

    @property
    def answer(self) -> ModelReply | None:
        """The reply that the user got."""
        return None if self.answer_reader is None else self.step_replies[-1]

    @property
    def step_replies(self) -> list[ModelReply]:
        """The model calls that led to the answer, in order."""
        replies = [reply for reader in self.steps for reply in reader.replies.steps]
        return [reply for reply in replies if not reply.is_compaction] or replies

    def report(self, route: Route) -> None:
        """Record the route that the service reports.

        An earlier failed or cancelled stream no longer counts as the answer. An empty answer does, because services
        also report a route to name the model of the response that they have just passed.
        """
        self.reported = route
        self.names_model = True
        self.has_failed_call = False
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
        self.is_cached = self.is_executed = True
        self.is_measured = True

    def add_reader(self, *, is_helper: bool) -> ReplyReader:
        self.is_measured = True
        reader = ReplyReader(self.memory, is_helper=is_helper)
        self._append(reader)
        return reader

    def _append(self, reader: ReplyReader) -> None:
        """Add a call, which began when the previous call or tool ended.

        A call of another thread or task may overlap it. So may a tool, if the call is made by another tool.
        """
        if not self.readers:
            reader.began_at = self.started
        elif _LATEST_CALL.get() == (self.memory.number, len(self.readers)):
            reader.began_at = self.readers[-1].read_at
        tools = self.memory.tools
        if tools.ends and not tools.running and reader.began_at is not None:
            reader.began_at = tools.skip(reader.began_at, time.perf_counter())
        self.readers.append(reader)
        _LATEST_CALL.set((self.memory.number, len(self.readers)))

    def add_answer(self, response: object, stated: Route, promised: Route) -> ReplyReader:
        """Record a response, and return its `ReplyReader`.

        A stream's chunks and its final message share one reader, so that they count as one model call.
        """
        previous = self.reported or promised
        self.names_model = False
        self.has_failed_call = False
        self.replied_at = None
        self.reported = Route(
            previous.model_route or NOT_USED,
            stated.prompt_version or previous.prompt_version,
            stated.retrieval_profile or previous.retrieval_profile,
        )

        if self.answer_reader is None or not self.answer_reader.is_continued_by(response):
            self.answer_reader = self.add_reader(is_helper=False)
            self.answer_reader.route = self.reported.model_route
            self.steps.append(self.answer_reader)
        return self.answer_reader

    def infer_error(self, error: BaseException, promised: Route) -> None:
        """Record an error that the run has only noticed, if it stands for a call.

        Once a model has answered, the error may be the service's own, such as that of its JSON parser or database.
        """
        earlier = [reader for reader in self.steps if reader.handled_error != errors.identify(error)]
        has_answered = self.is_executed or any(not reader.reply.failed for reader in earlier)
        is_of_answer = self.answer_reader is not None and self.answer_reader.awaits_error
        is_call = not has_answered or is_of_answer or errors.finish_reason(error)
        if is_call or errors.is_from_model(error, self.memory.number):
            self.add_error(error, promised)

    def add_error(
        self,
        error: BaseException,
        promised: Route,
        *,
        model: str | None = None,
        is_helper: bool = False,
        began_at: float | None = None,
    ) -> None:
        """Record the call that has raised an error, once, however often the error is reported.

        If the latest answer has failed or is unfinished, the error belongs to that answer, and is no further call.
        """
        if not errors.claim(error, self.memory.number):
            return
        if errors.finish_reason(error):
            self._add_early_end(error, promised, is_helper=is_helper)
            return

        # A fallback's answer may have been passed before the failure is reported.
        later = [*takewhile(lambda reader: reader.handled_error == errors.identify(error), reversed(self.readers))]
        position = len(self.readers) - len(later)
        latest = self.readers[position - 1] if position else None
        if not is_helper and latest is not None and latest in self.steps and latest.awaits_error:
            latest.read_error(error)
            return

        failure = ReplyReader(self.memory, is_helper=is_helper)
        failure.is_failure = True
        failure.failure_number = errors.number_failure(error)
        failure.route = (self.reported or promised).model_route
        failure.reply.set_model(model)
        failure.reply.fail(errors.error_type(error))
        if failure.route == CACHE and not is_helper:
            return
        if later:
            self.readers[position].began_at = None  # nothing shows when the failed call ended
            self.readers.insert(position, failure)
        else:
            self._append(failure)
            failure.began_at = began_at or failure.began_at
            failure.ended_at = time.perf_counter()

    def _add_early_end(self, error: BaseException, promised: Route, *, is_helper: bool) -> None:
        """Record the response that OpenAI's `parse` has put into an error."""
        completion = getattr(error, "completion", None)
        reader = self.add_reader(is_helper=True) if is_helper else self.add_answer(completion, Route(None), promised)
        reader.read(completion)
        reader.reply.finish(errors.finish_reason(error))

    def complete_runners(self) -> None:
        """Give each tool runner one reader with all its turns, whichever of them the service has passed."""
        logs = {reader: log_of(reader.stream) or log_of(reader.response) for reader in self.readers}
        for log in filter(None, set(logs.values())):
            turns = log.take_turns(self.started)
            ids = [turn.id for turn in turns if turn.id]
            readers = [reader for reader in self.readers if logs[reader] is log or reader.reply.id in ids]
            if not turns or not readers or any(reader.cost is not None for reader in readers[:-1]):
                continue  # a service that prices each turn has passed each turn

            kept = self.answer_reader if self.answer_reader in readers else readers[-1]
            kept.adopt_turns(turns)
            kept.began_at = readers[0].began_at
            self.readers = [reader for reader in self.readers if reader is kept or reader not in readers]
            self.steps = [reader for reader in self.steps if reader in self.readers]

    @property
    def fell_back(self) -> bool:
        return self.fallback_used or any(reply.fell_back for reply in self.step_replies)

    @property
    def failed(self) -> bool:
        if self.has_failed_call or (self.raised is not None and issubclass(self.raised, Exception)):
            return True
        return self.answer is not None and (self.answer.failed or self.is_empty)

    @property
    def error_type(self) -> str | None:
        """Why the request has failed, if that is known."""
        last_step = next((reader.reply for reader in reversed(self.readers) if not reader.is_helper), None)
        if last_step is not None and last_step.error_type:
            return last_step.error_type
        return self.raised.__name__ if self.raised else None

    @property
    def is_empty(self) -> bool:
        """Whether the last reply is empty, and the tool-calling steps that led to it had no text or media either."""
        if self.allows_empty or self.answer is None or not self.answer.is_empty:
            return False
        same_turn = takewhile(lambda reply: reply.calls_tool, reversed(self.step_replies[:-1]))
        return not any(reply.has_content for reply in same_turn)

    @property
    def cancelled(self) -> bool:
        """Whether the task was cancelled before the answer was complete, or its stream was abandoned before any output.

        asyncio cancels a task in the same way for a deadline and for a user who left, so neither counts as failed.
        """
        if self.failed:
            return False
        reader = self.answer_reader
        if reader is None:
            return self.raised is not None and self.reported is None
        answer = self.step_replies[-1]
        if answer.calls_tool and (self.raised is not None or reader.was_interrupted):
            return True
        if answer.is_complete:
            return False
        if answer.has_output:
            return reader.was_interrupted or self.raised not in (None, GeneratorExit)
        return self.raised is not None or reader.is_observed

    @property
    def awaits_stream(self) -> bool:
        """Whether the `with` block has left a stream to be read later, as a streaming web handler does."""
        reader = self.answer_reader
        if self.raised is not None or reader is None or not reader.is_passed_on:
            return False
        return reader.ended_at is None and not reader.is_observed and not reader.reply.has_output

    def route(self, promised: Route) -> Route | None:
        """Return the route of the exposure; None if nothing ran."""
        if self.reported is None:
            return promised if self.raised or self.has_failed_call else None
        steps = [] if self.answer_reader is None or self.names_model else self.answer_reader.replies.steps
        if model := next((reply.usage.model for reply in reversed(steps) if reply.usage.model), None):
            return replace(self.reported, model_route=self._stray_model(promised) or model)
        return self.reported

    def settings(self, route: Route) -> dict[str, str]:
        """Return the exposure's settings: the stated settings, plus any models that ran but are not in its route."""
        helpers = [reply for reader in self.steps for reply in reader.replies.helpers]
        helpers += [reply for reader in self.readers if reader not in self.steps for reply in reader.replies.all]
        models_by_setting = {
            "stepModels": [] if self.names_model else _models(self.step_replies),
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
        models = _models(self.step_replies)
        if len(set(models)) <= 1 or not _is_same_model(models[-1], promised.model_route):
            return None
        return next((model for model in models if not _is_same_model(model, promised.model_route)), None)

    def bill(self, prices: Prices | None, promised: Route) -> Bill:
        bill = Bill(prices, has_cache_hit=self.is_cached)
        route = self.reported.model_route if self.reported else None
        stated_reader = self.answer_reader if self.names_model else None
        if stated_reader is not None:
            stated_reader.route = route
        for reader in self.readers:
            is_empty = reader is self.answer_reader and self.is_empty
            bill.add(reader, is_route_stated=reader is stated_reader, empty_reply=self.answer if is_empty else None)
        self.nesting.mark_repeats(bill)

        has_unread_answer = self.names_model and self.answer_reader is None and route != CACHE
        if route and has_unread_answer and not (self.failed or self.raised):
            is_model = route == promised.model_route or is_known_model(route)
            if not is_model and _NO_MODEL.fullmatch(route):
                bill.count_failed_steps()
                return bill
            if not is_model and bill.billed:
                bill.gaps.append(f"pass the response of {route}, or report static/{route} if it is no model")
            bill.add_unread(route)
        return bill

    def list_calls(self, bill: Bill) -> list[Body] | None:
        """Return the value of `evidence.calls`; None if one call describes the run, or the run has too many."""
        calls = bill.calls
        if not calls:
            return [] if bill.has_cache_hit else None
        if (len(calls) == 1 and self._is_described_by(calls[0])) or len(calls) > MAX_LISTED_CALLS:
            return None
        return bill.listed_calls()

    def _is_described_by(self, call: Body) -> bool:
        """Return whether a call has the role, the ending and the model that the exposure shows."""
        if call["helper"] or "repeats" in call or (call["ending"] == "cancelled") != self.cancelled:
            return False
        if (call["ending"] in ("failed", "empty")) != self.failed:
            return False
        if self.reported is None or not (self.names_model and self.fallback_used):
            return True
        return _is_same_model(call["model"] or "", self.reported.model_route)

    def measure(self, bill: Bill) -> dict[str, float | None]:
        """Return the metrics of the call."""
        first_token_at = None if self.answer_reader is None else self.answer_reader.first_token_at
        return {
            "latencyMs": self._milliseconds(self._ended_at()),
            "timeToFirstTokenMs": self._milliseconds(first_token_at),
            **bill.totals(),
            **self._endings(),
        }

    def _ended_at(self) -> float | None:
        """Return when the user had the answer or left, or the request was interrupted; None if that is unknown.

        A server may leave a generator to the garbage collector, so the time of a `GeneratorExit` means nothing.
        """
        reader = self.answer_reader
        read_at = None if reader is None else reader.read_at
        if self.raised not in (None, GeneratorExit) and (self.failed or self.cancelled):
            return time.perf_counter()
        if reader is not None and reader.was_dropped:
            return None
        if self.replied_at is not None:
            return max(self.replied_at, read_at or 0)
        return read_at if self.raised is GeneratorExit else read_at or time.perf_counter()

    def _endings(self) -> dict[str, bool]:
        """Return how the answer ended, as far as that is known; nothing after an error."""
        answer = self.answer
        if answer is None or answer.failed:
            return {}
        if answer.ending is None:
            if self.answer_reader is not None and self.answer_reader.is_unfinished:
                return {} if self.failed or self.cancelled else {"abandoned": True}
            return {"empty": True} if self.is_empty else {}
        endings = {ending: ending == answer.ending for ending in ("refused", "filtered", "truncated")}
        return endings | {"empty": self.is_empty}

    def _milliseconds(self, until: float | None) -> float | None:
        return None if until is None else round((until - self.started) * 1000, 3)


def _models(replies: list[ModelReply]) -> list[str]:
    """Return the models that answered these calls, in order."""
    return [reply.usage.model for reply in replies if reply.usage.model and not reply.failed]


def _is_same_model(model: str, assigned: str | None) -> bool:
    """Return whether a response names the assigned model, perhaps with a provider or a date, or as its file."""
    name = re.escape((assigned or "").rpartition("/")[2])
    return re.fullmatch(rf"(.*/)?{name}([-@][0-9-]{{3,}})?(\.gguf|/)?", model) is not None
