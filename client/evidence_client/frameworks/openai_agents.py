"""Results and events of OpenAI's Agents SDK. Events name the model that answered; a result names only its agents."""

from typing import Any, Final

from evidence_client.fields import get, text
from evidence_client.frameworks.delegation import as_reply, unlisted_calls
from evidence_client.protocols import responses
from evidence_client.responses import ModelReply, Replies

_EVENTS: Final = ("raw_response_event", "run_item_stream_event", "agent_updated_stream_event")
_DELEGATE: Final = "the Agents SDK does not say which model an agent in a tool has used; pass cost= to answered()"


def is_result(payload: object) -> bool:
    return hasattr(type(payload), "last_agent") and isinstance(get(payload, "raw_responses"), list)


def is_event(payload: object) -> bool:
    return text(get(payload, "type")) in _EVENTS


def read_result(result: Any, replies: Replies) -> None:  # noqa: ANN401
    agent_of_output = {id(item.raw_item): item.agent for item in result.new_items}
    steps = []
    for response in result.raw_responses:
        agents = (agent_of_output[id(item)] for item in response.output if id(item) in agent_of_output)
        steps.append(_read_response(response, next(agents, result.last_agent)))

    is_running = get(result, "is_complete") is False
    error = get(result, "run_loop_exception")
    if is_running or error is not None or (result.final_output is None and not result.interruptions):
        # A call is under way, or was when the service cancelled the stream. Its usage is unknown.
        steps.append(ModelReply(has_output=True, failed=error is not None))
        replies.steps = steps
        return

    replies.steps = steps or replies.steps
    if replies.current.calls_tool:  # the run has ended with the result of a tool, or waits for an approval
        replies.current.note_content(is_present=True)
        replies.current.calls_tool = False
    _add_delegates(result, replies)


def read_event(event: object, replies: Replies) -> None:
    if get(event, "type") == "raw_response_event":
        data = get(event, "data")
        responses.read_chunk(data, replies.begin() if responses.begins_call(data, replies.current) else replies.current)
    elif get(event, "name") == "tool_called":
        origin = get(get(event, "item"), "tool_origin")
        if text(get(origin, "type")) == "agent_as_tool":
            replies.helpers.append(ModelReply(model_calls=None, bill_gap=_DELEGATE))


def _read_response(response: Any, agent: Any) -> ModelReply:  # noqa: ANN401
    """Read a `ModelResponse`, which has the output and usage of the Responses API, whichever API was called."""
    usage = response.usage
    settings = agent.model_settings
    is_cut = any(get(item, "status") == "incomplete" for item in response.output)
    body = {
        "model": text(agent.model) or get(agent.model, "model"),
        "status": None if is_cut else "completed",
        "output": response.output,
        "service_tier": get(settings.extra_body, "service_tier") or get(settings.extra_args, "service_tier"),
        "usage": {
            "input_tokens": usage.input_tokens,
            "output_tokens": usage.output_tokens,
            "input_tokens_details": usage.input_tokens_details,
            "output_tokens_details": usage.output_tokens_details,
        },
    }
    reply = ModelReply(is_complete=True, has_output=True, is_model_declared=True)
    responses.read_response(body, reply)
    return reply


def _add_delegates(result: Any, replies: Replies) -> None:  # noqa: ANN401
    counter = result.context_wrapper.usage
    totals = {name: getattr(counter, name) for name in ("requests", "input_tokens", "output_tokens")}
    totals["cache_read_tokens"] = get(counter.input_tokens_details, "cached_tokens") or 0
    totals["cache_write_tokens"] = get(counter.input_tokens_details, "cache_write_tokens") or 0

    replies.helpers = []
    if delegates := as_reply(unlisted_calls(result, counter, totals, replies.steps)):
        delegates.bill_gap = _DELEGATE
        replies.helpers.append(delegates)
