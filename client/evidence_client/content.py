"""Tells an answer from the rest of a model's output, in the typed blocks that OpenAI, Anthropic and LangChain use."""

from typing import Final

from evidence_client.fields import get, text
from evidence_client.responses import ModelReply

_TEXTS: Final = ("text", "output_text")
_OWN_TOOLS: Final = frozenset(
    "tool_use tool_call tool_call_chunk function_call custom_tool_call computer_call local_shell_call shell_call "  # noqa: SIM905
    "apply_patch_call mcp_approval_request".split()
)
"""Calls of tools that the service runs itself, before it calls the model again."""
_PREPARATION: Final = frozenset(
    "thinking redacted_thinking reasoning reasoning_content compaction fallback server_tool_use server_tool_call "  # noqa: SIM905
    "server_tool_call_chunk mcp_tool_use mcp_call mcp_list_tools web_search_call file_search_call "
    "code_interpreter_call input_json_delta".split()
)
"""What the model and its provider do on the way to an answer."""


def read_content(content: object, reply: ModelReply) -> None:
    """Read the content of a message: a text, a list of blocks, or None."""
    if not isinstance(content, (list, tuple)):
        reply.note_text(content)
        return
    reply.note_content(is_present=False)
    for block in content:
        read_block(block, reply)


def read_block(block: object, reply: ModelReply) -> None:
    """Read one block. A block of an unknown type counts as an answer, so that new media do not fail requests."""
    kind = text(get(block, "type")) or ""
    if isinstance(block, str):
        reply.note_text(block)
    elif kind in _TEXTS:
        reply.note_text(get(block, "text"))
    elif kind == "message":
        read_content(get(block, "content"), reply)
    elif kind == "refusal":
        reply.ending = "refused"
    elif kind in _OWN_TOOLS:
        reply.calls_tool = True
    elif kind not in _PREPARATION and not kind.endswith("_tool_result"):
        reply.note_content(is_present=True)
