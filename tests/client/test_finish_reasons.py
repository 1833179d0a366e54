"""Both clients know every finish reason that an installed SDK declares. An unknown reason would count as answered.

Ollama and LangChain declare none: they pass on any text.
"""

import re
from enum import EnumType
from pkgutil import resolve_name
from typing import get_args

import pytest

from evidence_client.responses import _ENDINGS, _TOOL_REASONS
from tests.support import ROOT

NOT_ENDED = {"finish_reason_unspecified", "queued", "in_progress"}


def assert_known(declared):
    names = {reason.lower().replace("-", "_") for reason in declared}
    assert len(names) >= 3, "the SDK has moved its declaration"
    assert names - {*_ENDINGS, *_TOOL_REASONS, *NOT_ENDED} == set(), "add these to responses.py and reply.ts"


def values_of(annotation):
    if isinstance(annotation, EnumType):
        return [member.value for member in annotation]
    if isinstance(annotation, str):
        return [annotation]
    return [value for argument in get_args(annotation) for value in values_of(argument)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "field"),
    [
        ("anthropic.types:StopReason", None),
        ("anthropic.types.beta:BetaStopReason", None),
        ("google.genai.types:FinishReason", None),
        ("openai.types:CompletionChoice", "finish_reason"),
        ("openai.types.chat.chat_completion:Choice", "finish_reason"),
        ("openai.types.chat.chat_completion_chunk:Choice", "finish_reason"),
        ("openai.types.responses:ResponseStatus", None),
        ("openai.types.responses.response:IncompleteDetails", "reason"),
        ("pydantic_ai.messages:FinishReason", None),
    ],
)
def test_the_reasons_of_python_sdks_are_known(name, field):
    declaration = resolve_name(name)
    assert_known(values_of(declaration.model_fields[field].annotation if field else declaration))


def test_the_reasons_of_bedrock_are_known():
    model = resolve_name("botocore.loaders:Loader")().load_service_model("bedrock-runtime", "service-2")
    assert_known(model["shapes"]["StopReason"]["enum"])


@pytest.mark.parametrize(
    ("file", "declaration"),
    [
        ("@ai-sdk/provider/dist/index.d.ts", "unified:"),
        ("openai/resources/completions.d.ts", "finish_reason:"),
        ("openai/resources/chat/completions/completions.d.ts", "finish_reason:"),
        ("openai/resources/responses/responses.d.ts", "type ResponseStatus ="),
        ("openai/resources/responses/responses.d.ts", r"interface IncompleteDetails \{[^}]*reason\?:"),
    ],
)
def test_the_reasons_of_typescript_sdks_are_known(node, file, declaration):
    unions = re.findall(f"{declaration}([^;]+);", (ROOT / "client-ts/node_modules" / file).read_text())
    assert_known(re.findall(r"'([\w-]+)'", "".join(unions)))


def test_both_clients_know_the_same_finish_reasons():
    source = (ROOT / "client-ts/src/reply.ts").read_text()
    table = re.search(r"const REASONS.*?};", source, re.DOTALL)[0]
    lines = re.findall(r'(\w+): ["`]([^"`]+)', table)
    assert {reason: ending for ending, reasons in lines for reason in reasons.split()} == _ENDINGS
    assert re.search(r"TOOL_REASON = /\^\((.*)\)", source)[1].split("|") == list(_TOOL_REASONS)
