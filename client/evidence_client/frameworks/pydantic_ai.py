"""Results and events of pydantic-ai's agents.

Uses the private `_stream_response._run_ctx` of a streamed result, whose public `usage` is only a copy of the counter.
"""

import inspect
from contextlib import suppress
from typing import Any, Final, SupportsFloat

from evidence_client.fees import billed_tool, model_fee
from evidence_client.fields import count, first, get, has
from evidence_client.frameworks.delegation import as_reply, unlisted_calls
from evidence_client.responses import TOKEN_COUNTS, ModelReply, Replies

_NANODOLLARS: Final = 10**9
_UNPRICED_DELEGATE: Final = "an agent has delegated to a model without a known usage or price; pass cost= to answered()"


def is_result(payload: object) -> bool:
    has_own_fields = has(first(get(payload, "parts")), "part_kind") or has(payload, "provider_details")
    is_response = get(payload, "kind") == "response" and has_own_fields
    return is_response or hasattr(type(payload), "new_messages")


def is_event(payload: object) -> bool:
    return isinstance(get(payload, "event_kind"), str)


def read_result(result: Any, replies: Replies) -> None:  # noqa: ANN401
    is_agent_run = hasattr(result, "new_messages")
    responses = _model_responses(result) if is_agent_run else [result]
    if not responses:
        return
    attempts = [attempt for response in responses for attempt in get(response, "failed_attempts") or ()]
    replies.steps = [_read_response(response) for response in responses]
    replies.helpers = [_read_bill(attempt) for attempt in attempts if get(attempt, "usage") is not None]

    last = replies.current
    last.fell_back = any(get(attempt, "kind") == "fallback" for attempt in attempts)
    if _is_unfinished(responses[-1], is_streamed=replies.is_streamed):
        # If the service read the whole stream and the response is still unfinished, the stream was cut off.
        last.failed = get(result, "is_complete") is not False
        last.is_complete = False
        last.ending = last.reason = last.stated_cost = last.usage.input_tokens = last.usage.output_tokens = None
    elif is_agent_run:
        # An agent's result is the final answer, even if the model delivered it as a tool call.
        last.note_content(is_present=last.calls_tool)
        last.calls_tool = False
        _add_delegates(result, replies)

    for reply, response in zip(replies.steps, responses, strict=True):
        fee = billed_tool(reply.bill.tools) or model_fee(reply.usage.model or "")
        if fee and _is_estimate(reply.stated_cost, response):
            reply.stated_cost = None


def read_event(event: object, replies: Replies) -> None:
    kind = get(event, "event_kind")
    if kind in ("part_start", "part_delta"):
        replies.current.has_output = True
    elif kind in ("function_tool_call", "final_result"):
        replies.current.calls_tool = kind == "function_tool_call"
    elif kind == "agent_run_result" and is_result(get(event, "result")):
        read_result(get(event, "result"), replies)


def _model_responses(result: Any) -> list[object]:  # noqa: ANN401
    responses = [message for message in result.new_messages() if message.kind == "response"]
    if get(result, "is_complete") is False:
        responses.append(result.response)
    return responses


def _read_response(response: object) -> ModelReply:
    reply = _read_bill(response)
    reply.set_model(get(response, "model_name"))
    reply.note_content(is_present=False)
    for part in get(response, "parts"):
        reply.has_output = True
        reply.calls_tool |= get(part, "part_kind") == "tool-call"
        if get(part, "part_kind") in ("text", "file"):
            reply.note_text(get(part, "content"))
        elif get(part, "part_kind") == "builtin-tool-call":
            _note_tool(str(get(part, "tool_name")), response, reply)

    details = get(response, "provider_details")
    if get(details, "refusal"):
        reply.ending = "refused"
    reply.finish(get(details, "finish_reason"))  # the provider's own reason, which pydantic-ai may not know
    reply.finish(get(response, "finish_reason"))
    return reply


def _note_tool(name: str, response: object, reply: ModelReply) -> None:
    """Note a provider's tool. pydantic-ai has one name for all providers, which bill it differently."""
    provider = str(get(response, "provider_name"))
    if name in ("code_execution", "file_search") and provider.startswith("google"):
        return
    if name == "code_execution" and provider != "anthropic":
        name = "code_interpreter"
    reply.bill.tools.add(name.partition(":")[0])  # as in mcp_server:github


def _is_estimate(cost: SupportsFloat | None, response: Any) -> bool:  # noqa: ANN401
    """Return whether a cost is pydantic-ai's own, which has only tokens and web searches, and not a gateway's."""
    with suppress(Exception):  # the model has no price
        return cost == float(response.cost().total_price)
    return False


def _read_bill(request: Any) -> ModelReply:  # noqa: ANN401
    """Read the usage and cost of a response, or of a failed attempt."""
    reply = ModelReply(is_complete=True)
    usage = get(request, "usage")
    if not count(usage, "input_tokens"):  # 0 if a provider reports nothing
        return reply

    for name in TOKEN_COUNTS:
        setattr(reply.usage, name, count(usage, name) or 0)
    reply.usage.reasoning_tokens = count(usage, "output_reasoning_tokens") or 0
    with suppress(Exception):  # the model has no price
        recorded_cost = get(usage, "cost")  # an open stream has none yet
        reply.stated_cost = float(request.cost().total_price if recorded_cost is None else recorded_cost)
    return reply


def _is_unfinished(response: object, *, is_streamed: bool) -> bool:
    """Return whether a response lacks its end. Without a finish reason and a usage, pydantic-ai assumes a stop."""
    details = get(response, "provider_details")
    has_end = get(details, "finish_reason") or get(details, "refusal") or get(get(response, "usage"), "input_tokens")
    return get(response, "state") in ("incomplete", "interrupted") or (is_streamed and not has_end)


def _add_delegates(result: Any, replies: Replies) -> None:  # noqa: ANN401
    """Add the calls that only the run's total has: those of other agents with `usage=ctx.usage`, and of compactions."""
    total = result.usage() if inspect.ismethod(result.usage) else result.usage  # a method before version 2
    totals = {name: get(total, name) or 0 for name in (*TOKEN_COUNTS, "requests", "unmeasured_requests")}
    totals["nanodollars"] = round((get(total, "cost") or 0) * _NANODOLLARS)
    counter = get(get(get(result, "_stream_response"), "_run_ctx"), "usage") or total

    listed = replies.all
    rest = unlisted_calls(result, counter, totals, listed)
    delegates = as_reply(rest)
    rest["nanodollars"] -= sum(round(float(reply.stated_cost or 0) * _NANODOLLARS) for reply in listed)
    if rest["unmeasured_requests"]:
        if all(reply.usage.input_tokens for reply in listed):
            replies.helpers.append(ModelReply(model_calls=rest["requests"], bill_gap=_UNPRICED_DELEGATE))
    elif delegates is not None:
        if abs(rest["nanodollars"]) > len(listed):  # more than rounding
            delegates.stated_cost = rest["nanodollars"] / _NANODOLLARS
        delegates.bill_gap = _UNPRICED_DELEGATE
        replies.helpers.append(delegates)
