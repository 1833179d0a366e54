"""A cut stream has failed even if an SDK collects it into a message that looks whole."""
# ruff: noqa: PLC0415 - LangChain takes seconds to import

import operator
from functools import reduce

import anthropic
import openai
import pytest

from examples.rollback_loop.model_server import chat, messages, responses

pytestmark = [pytest.mark.slow, pytest.mark.parametrize(("length", "marks"), [(None, set()), (3, {"failed"})])]


@pytest.mark.nightly
@pytest.mark.parametrize("api", [chat, responses, messages])
@pytest.mark.parametrize("way", ["invoke", "sum", "agent"])
def test_langchain_hides_no_cut(provider, recorder, monkeypatch, *, api, way, length, marks):
    from langchain.agents import create_agent
    from langchain_anthropic import ChatAnthropic
    from langchain_openai import ChatOpenAI

    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    provider.answers_with(api("m")[1][:length])
    options = {"model": "m", "base_url": provider.url, "api_key": "none", "streaming": True}
    model = ChatAnthropic(**options) if api is messages else ChatOpenAI(**options, use_responses_api=api is responses)
    collect = {
        "invoke": lambda: model.invoke("Hello"),
        "sum": lambda: reduce(operator.add, model.stream("Hello")),
        "agent": lambda: create_agent(model).invoke({"messages": ["Hello"]}),
    }[way]
    with recorder.run() as run:
        run.answered(collect())
    assert recorder.marks == marks
    assert ("outputTokens" in recorder.call) == (not marks)


def test_the_final_message_of_anthropic_hides_no_cut(provider, recorder, length, marks):
    provider.answers_with(messages("m")[1][:length])
    sdk = anthropic.Anthropic(base_url=provider.url, api_key="none")
    with sdk, recorder.run() as run, sdk.messages.stream(model="m", messages=[], max_tokens=9) as stream:
        run.answered(stream.get_final_message())
    assert recorder.marks == marks


def test_the_final_completion_of_openai_hides_no_cut(provider, recorder, length, marks):
    provider.answers_with(chat("m")[1][:length])
    sdk = openai.OpenAI(base_url=provider.url, api_key="none")
    with sdk, recorder.run() as run, sdk.chat.completions.stream(model="m", messages=[]) as stream:
        run.answered(stream.get_final_completion())
    assert recorder.marks == marks
