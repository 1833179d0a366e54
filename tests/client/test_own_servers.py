"""The client reads the servers that teams host, and never bills them at a vendor's price.

In `own_servers.ndjson`, llama.cpp's responses are recordings. Those of vLLM and Ollama follow their source code.
`client-ts/test/own-servers.test.ts` reads the same files.
"""

import json

import pytest

from evidence_client import Evidence, MemoryPublisher
from tests.support import ROOT
from tests.support.client.assignments import assigned

FOLDER = ROOT / "tests/support/client"
CALLS = {call["name"]: call for call in map(json.loads, (FOLDER / "own_servers.ndjson").read_text().splitlines())}
NAMES = json.loads((FOLDER / "model_names.json").read_text())
CHUNKS = CALLS["llama.cpp completions, stream"]["sent"]


def record(*responses, prices=None):
    published = MemoryPublisher()
    with Evidence(published, prices=prices).run(assigned()) as run:
        for response in responses:
            if isinstance(response, list):
                [*run.answered(iter(response))]
            else:
                run.answered(response)
    return published.exposures[0] | published.outcomes[0]


@pytest.mark.parametrize("name", CALLS)
def test_a_response_is_one_answered_call_without_a_list_price(name):
    call = CALLS[name]
    seen = record(call["sent"])
    assert (seen["modelRoute"], seen["modelCalls"], seen["truncated"]) == (call["model"], 1, call["truncated"])
    assert [seen["inputTokens"], seen["outputTokens"]] == call["tokens"]
    assert not seen["empty"]
    assert not {"failed", "cancelled", "estimatedCost"} & seen.keys()
    assert ("timeToFirstTokenMs" in seen) == isinstance(call["sent"], list)
    assert record(call["sent"], prices=lambda usage: usage.input_tokens)["estimatedCost"] == call["tokens"][0]


def test_the_chunks_of_a_completion_may_be_passed_one_by_one():
    seen = record(*CHUNKS)
    assert (seen.get("failed"), seen["modelCalls"], seen["outputTokens"]) == (None, 1, 2)


def test_a_completion_that_is_cut_off_has_failed():
    assert record(CHUNKS[:-1])["failed"]


def test_each_completion_in_a_generator_is_a_call():
    whole = CALLS["llama.cpp completions, whole"]["sent"]
    seen = record([whole, *CHUNKS, whole])
    assert (seen.get("failed"), seen["modelCalls"], seen["outputTokens"]) == (None, 3, 6)


def test_only_the_names_of_vendors_have_list_prices():
    def has_price(model):
        usage = {"prompt_tokens": 9, "completion_tokens": 9}
        return "estimatedCost" in record({"object": "chat.completion", "model": model, "usage": usage})

    assert [*filter(has_price, NAMES["own"] + NAMES["priced"])] == NAMES["priced"]
