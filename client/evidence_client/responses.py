"""The measurements of a model's response, in any protocol. Content is only tested for presence, and never copied."""

import time
from dataclasses import dataclass, field
from itertools import count
from typing import Final, Literal, SupportsFloat

from evidence_client.fields import Json, text

Api = Literal["chat", "responses", "messages", "gemini", "converse"]
Ending = Literal["finished", "refused", "filtered", "truncated", "failed"]
PayloadKind = Literal["response", "chunk"]

TOKEN_COUNTS: Final = ("input_tokens", "output_tokens", "cache_read_tokens", "cache_write_tokens")
_REASONS: Final[dict[Ending, str]] = {
    "finished": "stop end_turn stop_sequence eos eos_token complete completed",
    "refused": "refusal",
    "filtered": "content_filter content_filtered guardrail_intervened safety recitation blocklist prohibited_content "
    "spii model_armor image_safety image_recitation image_prohibited_content language escalation",
    "truncated": "length max_tokens max_output_tokens model_length model_context_window_exceeded context_exceeded "
    "continuation max_messages reasoning_deadline_exceeded incomplete",
    "failed": "error failed server_timeout insufficient_system_resource malformed_function_call malformed_response "
    "malformed_model_output malformed_tool_use abort aborted cancelled canceled timeout network_error other "
    "image_other no_image unexpected_tool_call too_many_tool_calls missing_thought_signature pup_limited_disabled "
    "schema_enforcement_failed interrupted",
}
_ENDINGS: Final = {reason: ending for ending, reasons in _REASONS.items() for reason in reasons.split()}
_TOOL_REASONS: Final = ("tool_call", "tool_calls", "tool_use", "function_call", "pause_turn", "compaction", "steered")
"""The reasons after which another model call gives the answer."""
_STANDARD_TIERS: Final = (None, "auto", "standard", "on_demand", "unspecified", "traffic_type_unspecified")


@dataclass
class Usage:
    """What one model call consumed; None is unknown."""

    model: str | None = None
    input_tokens: int | None = None
    """All input tokens, including those read from or written to a cache."""
    output_tokens: int | None = None
    """All output tokens, including reasoning."""
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0


@dataclass
class BillingDetails:
    """What a list price depends on, besides the model."""

    api: Api | None = None
    report: Json = field(default_factory=dict)
    """The token usage, in the format of the model API that reported it."""
    counts: dict[str, int] = field(default_factory=dict)
    """Billed quantities that `report` lacks, such as web searches, under the names that genai-prices uses."""
    options: dict[str, str] = field(default_factory=dict)
    """Options that change the rates, such as the service tier."""
    tools: set[str] = field(default_factory=set)
    """The tools that the response shows, by the provider's names."""
    unlisted_fee: str | None = None
    """Something that was billed and has no list price, in words."""

    def set_option(self, name: str, value: object) -> None:
        tier = (text(value) or "").lower() or None
        if tier == "batch":
            self.options["processing"] = tier
        elif tier and tier not in _STANDARD_TIERS:
            self.options[name] = tier


@dataclass
class ModelReply:
    """What is known of one model call so far."""

    usage: Usage = field(default_factory=Usage)
    bill: BillingDetails = field(default_factory=BillingDetails)
    id: object = None
    model_calls: int | None = 1
    """Differs from 1 if the reply stands for the calls that an SDK does not list; None if their number is unknown."""
    bill_gap: str | None = None
    """For such a reply: why its cost may be unknown, and the fix."""
    is_cache_hit: bool = False
    """Whether an SDK has repeated a stored response, with its original usage."""
    is_model_declared: bool = False
    """Whether the model's name comes from an agent's definition, which a run can override, and not from a response."""
    stated_cost: SupportsFloat | None = None
    """The cost that the response reports."""
    reason: str | None = None
    """The last finish reason, as the API spells it."""
    ending: Ending | None = None
    expects_end: bool = False
    """Whether the API ends each stream with a finish reason. If so, a stream that lacks it was cut off."""
    is_complete: bool = False
    has_output: bool = False
    """Whether the model has begun to write, if only its reasoning."""
    has_content: bool | None = None
    """Whether text or media for the user arrived; None if the client cannot see the content."""
    calls_tool: bool = False
    """Whether the model asks for a tool call, which means that the final answer is still to come."""
    is_compaction: bool = False
    """Whether the call only summarises the conversation. It is billed, but is not the answer."""
    failed: bool = False
    error_type: str | None = None
    """Why the call failed: an error's class, an HTTP status or a finish reason."""
    fell_back: bool = False
    first_seen_at: float | None = None
    last_seen_at: float | None = None
    """For one of several calls in a stream or a tool runner: when its parts arrived, on a monotonic clock."""

    @property
    def is_empty(self) -> bool:
        """Whether the model finished without text, media, a tool call or a refusal, and no filter explains that."""
        if not self.is_complete or self.failed or self.ending in ("refused", "filtered"):
            return False
        return self.has_content is False and not self.calls_tool

    def note_content(self, *, is_present: bool) -> None:
        self.has_content = self.has_content or is_present

    def note_text(self, value: object) -> None:
        """Record a text for the user, or its absence. White space alone is no answer."""
        self.note_content(is_present=bool(value.strip() if isinstance(value, str) else value))

    def note_cut(self) -> None:
        """Record that an SDK has assembled this reply from a stream that lacked its end."""
        self.failed = True
        self.usage.output_tokens = self.stated_cost = None  # at most a running count

    def fail(self, error_type: str) -> None:
        self.failed = True
        self.error_type = self.error_type or error_type

    def set_model(self, name: object) -> None:
        self.usage.model = text(name) or self.usage.model

    def finish(self, reason: object) -> None:
        """Record a finish reason, if any. An unknown reason completes the reply, but leaves `ending` unchanged."""
        name = text(reason)
        if name is None or name == "FINISH_REASON_UNSPECIFIED":
            return
        self.reason = name
        self.is_complete = True
        is_tool_call = name.lower() in _TOOL_REASONS
        self.calls_tool |= is_tool_call
        self.is_compaction |= name == "compaction"
        ending = "finished" if is_tool_call else _ENDINGS.get(name.lower())
        if ending == "failed":
            self.fail(name)
        # After a model refuses to answer, the API also reports a normal stop, which must not overwrite the refusal.
        if self.ending in (None, "finished"):
            self.ending = ending or self.ending

    def note_native_reason(self, reason: object) -> None:
        """Record the provider's own reason, if a gateway has replaced it by a normal stop."""
        if self.ending == "finished" and (text(reason) or "").lower() in _ENDINGS:
            self.finish(reason)


@dataclass
class ToolTimes:
    """When the service has run its tools in one request, on a monotonic clock."""

    running: set[object] = field(default_factory=set)
    ends: list[float] = field(default_factory=list)

    def skip(self, earliest: float, latest: float) -> float:
        """Return when a model call began: after the last tool that ended between these times, or else at `earliest`."""
        return max((end for end in self.ends if earliest < end <= latest), default=earliest)


@dataclass
class RequestMemory:
    """What the readers of one request share, so that none bills a message twice, or a message of an earlier request."""

    began_at: float = field(default_factory=time.time)
    """Seconds since the epoch, by this machine's clock."""
    number: int = field(default_factory=count().__next__)
    """Unique in this process."""
    tools: ToolTimes = field(default_factory=ToolTimes)
    _seen: dict[object, object] = field(default_factory=dict)

    def sees_first(self, key: object, message: object) -> bool:
        """Return whether the key is new. Keeps the message alive, so that its `id()` can be the key."""
        is_new = key not in self._seen
        self._seen.setdefault(key, message)
        return is_new


class Replies:
    """The model calls behind one response, stream or result. An SDK that loops or delegates makes several."""

    def __init__(self, request: RequestMemory) -> None:
        self.request = request
        self.steps = [ModelReply()]
        """The calls that lead to the answer, in order; never empty."""
        self.helpers: list[ModelReply] = []
        """The calls that only add to the bill."""
        self.is_streamed = False
        self.by_source: dict[object, ModelReply] = {}
        """If a stream mixes the chunks of several sources: the latest call of each source."""
        self._has_begun = False

    @property
    def current(self) -> ModelReply:
        return self.steps[-1]

    @property
    def all(self) -> list[ModelReply]:
        return self.steps + self.helpers

    def begin(self) -> ModelReply:
        """Return the reply for the next step. The first step takes the reply that is already there."""
        if self._has_begun or self.current.expects_end or self.current.is_complete:
            self.steps.append(ModelReply())
        self._has_begun = True
        return self.current

    def begin_helper(self) -> ModelReply:
        self.helpers.append(ModelReply())
        return self.helpers[-1]
