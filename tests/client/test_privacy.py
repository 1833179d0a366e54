"""No text of a prompt or answer is published or logged, whatever its fields are called. Both clients get the same."""

import json
import re
import subprocess
from types import SimpleNamespace

import pytest

from evidence_client import Evidence, MemoryPublisher, Route
from examples.rollback_loop.model_server import chat, messages, responses
from tests.support import ROOT
from tests.support.client.assignments import assigned

MARK = "a private text"
MODEL = "gpt-4.1"
USUAL_FIELDS = dict.fromkeys(("id", "model", "model_name", "model_version", "modelVersion", "modelId", "status"), MARK)
LOOKALIKES = [
    {},
    {"choices": []},
    {"choices": [MARK]},
    {"choices": [{"index": 0, "text": MARK, "message": MARK, "delta": MARK}]},
    {"done": True, "message": MARK, "response": MARK, "created_at": MARK},
    {"done": False, "message": MARK},
    {"type": "message", "role": "assistant", "content": [MARK]},
    {"object": "response"},
    {"kind": "response", "parts": [MARK]},
    {"candidates": [{"content": MARK}], "prompt_feedback": MARK},
    {"usage": {"input_tokens": 3}},
    {"response": USUAL_FIELDS, "chunk": USUAL_FIELDS | {"choices": [MARK]}},
    {"stopReason": MARK, "output": MARK},
]
STRUCTURE = {"object", "type", "role", "model", "modelVersion", "model_name", "status", "kind", "part_kind"}
"""With the finish reasons, the fields of a response that only its provider writes."""
GEMINI = {"modelVersion": MODEL, "candidates": [{"finishReason": "STOP", "content": {"parts": [{"text": ""}]}}]}
OLLAMA = {"model": MODEL, "done": True, "message": {"role": "assistant", "content": ""}}
RESPONSES = [
    *(api(MODEL)[0] for api in (chat, responses, messages)),
    GEMINI,
    OLLAMA,
    {"output": {"message": {"content": [{"text": ""}]}}, "stopReason": "end_turn"},
    {"type": "ai", "content": "", "response_metadata": {"model_name": MODEL}},
    {"kind": "response", "model_name": MODEL, "parts": [{"part_kind": "text", "content": ""}]},
]
STREAMS = [*(api(MODEL)[1] for api in (chat, responses, messages)), [GEMINI], [OLLAMA]]


def marked(value, name=""):
    """Return a response with the mark in each text, and with a parsed answer in each object."""
    if isinstance(value, list):
        return [marked(element) for element in value]
    if isinstance(value, dict):
        return {name: marked(inner, name) for name, inner in value.items()} | {"parsed": USUAL_FIELDS}
    is_text = isinstance(value, str) and name not in STRUCTURE and "reason" not in name.lower()
    return MARK if is_text else value


@pytest.fixture(scope="module")
def answers():
    """Give whole answers, and streams as lists. One answer has a field for every word in the clients' code."""
    sources = [*ROOT.glob("client/evidence_client/**/*.py"), *ROOT.glob("client-ts/src/*.ts")]
    words = {word for source in sources for word in re.findall(r"\b[a-z]\w+", source.read_text())}
    structured = [USUAL_FIELDS | fields for fields in LOOKALIKES] + [dict.fromkeys(sorted(words), MARK)]
    mixed = [[*stream, answer] for stream in marked(STREAMS) for answer in structured]
    return [*structured, *([answer] for answer in structured), *marked(RESPONSES), *mixed]


def as_objects(answer):
    return json.loads(json.dumps(answer), object_hook=lambda fields: SimpleNamespace(**fields))


@pytest.mark.parametrize("method", ["answered", "used"])
def test_the_python_client_publishes_and_logs_no_text(answers, method, caplog):
    for answer in [*answers, *as_objects(answers)]:
        published = MemoryPublisher()
        with Evidence(published).run(assigned(promised=Route(MODEL))) as run:
            run.executed(model_route=MODEL)
            if isinstance(answer, list):
                list(getattr(run, method)(iter(answer)))
            else:
                getattr(run, method)(answer)
        assert [exposure["modelRoute"] for exposure in published.exposures] == [MODEL], str(answer)[-300:]
        assert MARK not in str(published.messages) + caplog.text, str(answer)[-300:]


def test_the_typescript_client_publishes_and_logs_no_text(node, answers):
    command = ["node", ROOT / "client-ts/test/answers.ts"]
    ended = subprocess.run(command, input=json.dumps(answers), capture_output=True, text=True, check=True)
    assert MARK not in ended.stdout + ended.stderr
    assert [exposure["modelRoute"] for exposure in json.loads(ended.stdout)["exposures"]] == [MODEL] * 3 * len(answers)


@pytest.mark.parametrize("fields", LOOKALIKES)
def test_a_structured_answer_counts_as_answered_by_the_assigned_model(recorder, fields):
    with recorder.run() as run:
        run.answered(USUAL_FIELDS | fields)
    assert (recorder.call["modelRoute"], recorder.marks) == ("planned", set())
    assert recorder.evidence.counts().skipped == {"odd_value": 1}
