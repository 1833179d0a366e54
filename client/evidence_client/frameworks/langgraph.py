"""Results and streams of LangChain's `create_agent`, and of other LangGraph graphs whose state has `messages`."""

import re
from typing import Any, Final

from evidence_client.fields import get, text
from evidence_client.protocols import langchain
from evidence_client.responses import ModelReply, Replies

_MODES: Final = ("messages", "updates", "values")
_TIMED_ID: Final = re.compile(r"lc_run--([0-9a-f]{8})-([0-9a-f]{4})-7")
"""LangChain names most messages by a UUID of version 7, which begins with the time of the call in milliseconds."""
_SUMMARY: Final = (
    "the agent's messages include a summary, whose cost LangChain does not report; pass cost= to answered()"
)


def is_result(payload: object) -> bool:
    return bool(_messages_in(get(payload, "value") if hasattr(type(payload), "interrupts") else payload))


def is_event(payload: object) -> bool:
    data = _data_of(payload)
    return _is_token(data) or bool(_messages_in(data) or _updated_messages(data))


def read_result(result: object, replies: Replies) -> None:
    messages = _messages_in(result) or _messages_in(get(result, "value"))
    # If no message was written during the run, the service has called the agent before it began the run.
    _read_messages(_of_this_run(messages, replies) or _last_turn(messages), replies)
    _note_summaries(messages, replies)


def read_event(event: object, replies: Replies) -> None:
    data = _data_of(event)
    if _is_token(data):
        _read_token(data[0], data[1], replies)
        _note_summaries([data[0]], replies)
    elif not replies.by_source:  # if the stream has tokens too, they have all calls
        messages = _messages_in(data) or _updated_messages(data)
        _read_messages(_of_this_run(messages, replies), replies)
        _note_summaries(messages, replies)


def _data_of(event: Any) -> Any:  # noqa: ANN401
    """Return an event without the stream mode and the subgraph's namespace, which depend on the stream's options."""
    if isinstance(event, dict) and event.get("type") in _MODES and "data" in event:
        return event["data"]
    if isinstance(event, tuple) and event and isinstance(event[0], (str, tuple)):
        return event[-1]
    return event


def _is_token(data: object) -> bool:
    """Return whether this is an item of the mode `messages`: a message or chunk, with the metadata of its node."""
    return isinstance(data, tuple) and bool(data) and get(data[-1], "langgraph_node") is not None


def _messages_in(state: object) -> list[Any]:
    messages = state.get("messages") if isinstance(state, dict) else None
    return [message for message in messages if hasattr(message, "response_metadata")] if type(messages) is list else []


def _updated_messages(updates: object) -> list[Any]:
    states = updates.values() if isinstance(updates, dict) else ()
    return [message for state in states for message in _messages_in(state)]


def _note_summaries(messages: list[Any], replies: Replies) -> None:
    """Leave the bill open if middleware has written a summary. A state does not show in which turn it did."""
    if any(get(get(message, "additional_kwargs"), "lc_source") == "summarization" for message in messages):
        replies.helpers.append(ModelReply(model_calls=None, bill_gap=_SUMMARY))


def _last_turn(messages: list[Any]) -> list[Any]:
    """Return the model's messages since the last message of the user."""
    start = max((index for index, message in enumerate(messages) if message.type == "human"), default=0)
    return [message for message in messages[start:] if message.type == "ai"]


def _of_this_run(messages: list[Any], replies: Replies) -> list[Any]:
    """Return the model's messages without the conversation's history: by their time, or else by their position."""
    last_turn = {id(message) for message in _last_turn(messages)}

    def is_new(message: Any) -> bool:  # noqa: ANN401
        if timed := _TIMED_ID.match(message.id or ""):
            return int(timed[1] + timed[2], 16) >= int(replies.request.began_at * 1000)
        return id(message) in last_turn

    return [message for message in messages if message.type == "ai" and is_new(message)]


def _read_messages(messages: list[Any], replies: Replies) -> None:
    """Read the messages that the request has not yet seen in an earlier state."""
    for message in messages:
        if replies.request.sees_first(message.id if _TIMED_ID.match(message.id or "") else id(message), message):
            _read_whole(message, replies.begin())


def _read_token(message: object, node: dict[str, Any], replies: Replies) -> None:
    """Read a chunk or a message. Nodes may run at the same time, so each has its own reply."""
    part = langchain.classify(message)
    if part is None:  # the result of a tool
        return

    source = text(node.get("langgraph_checkpoint_ns"))
    reply = replies.by_source.get(source)
    if reply is None or part == "response" or langchain.begins_call(message, reply):
        is_helper = node["langgraph_node"] == "tools"
        reply = replies.by_source[source] = replies.begin_helper() if is_helper else replies.begin()
    if part == "response":
        _read_whole(message, reply)
    else:
        langchain.read_chunk(message, reply)


def _read_whole(message: object, reply: ModelReply) -> None:
    reply.is_complete = reply.has_output = True
    langchain.read_response(message, reply)
