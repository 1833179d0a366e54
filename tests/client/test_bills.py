"""What a run publishes is what the server has billed, or else it has no cost and a warning. With the real SDKs."""
# ruff: noqa: A002, PLC0415 - the tools' argument is `input`; the frameworks take seconds to import

import operator
from contextlib import contextmanager
from functools import reduce
from itertools import chain

import anthropic
import openai
import pytest
import pytest_asyncio

from evidence_client import Evidence, MemoryPublisher, Route
from examples.rollback_loop.model_server import chat, messages
from tests.support.client.assignments import assigned
from tests.support.client.billing import billing_server

pytestmark = pytest.mark.slow

GPT, MINI, CLAUDE, GEMINI = "gpt-4.1", "gpt-4.1-mini", "claude-haiku-4-5", "gemini-2.5-flash"
QUESTION = [{"role": "user", "content": "Will it rain?"}]
LOOP = ["weather"] * 3


def weather(input: str) -> str:
    """Return the weather in a city."""
    return f"rain in {input}"


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING", "false")
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    with billing_server() as server:
        server.login = {"base_url": server.url, "api_key": "none", "max_retries": 0}
        yield server


@contextmanager
def billed(server, model, *, tools=(), unknown=(), warning=False, calls=None, route=None):
    """Yield a run, and compare it with the server's account. The fields in `unknown` must be absent."""
    server.tools = list(tools)
    published = MemoryPublisher()
    with Evidence(published).run(assigned(promised=Route(model))) as run:
        yield run

    [exposure], [outcome] = published.exposures, published.outcomes
    bill = server.settle()
    assert bill["modelCalls"] == (len(tools) + 1 if calls is None else calls)
    assert {name: outcome.get(name) for name in bill} == bill | dict.fromkeys(unknown)
    assert (exposure["modelRoute"], outcome.get("empty", False)) == (route or model, False)
    assert exposure.keys().isdisjoint({"failed", "cancelled"})
    assert published.counts().skipped == ({"odd_value": 1} if warning else {})


EVERYTHING = ("modelCalls", "inputTokens", "outputTokens", "estimatedCost")

# A service's own loop


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
@pytest.mark.parametrize("stream", [False, True])
def test_a_generator_over_several_calls_is_billed_for_each(server, api, stream):
    with openai.OpenAI(**server.login) as gpt, anthropic.Anthropic(**server.login) as claude:
        create = {
            "chat": lambda: gpt.chat.completions.create(model=GPT, messages=QUESTION, stream=stream),
            "responses": lambda: gpt.responses.create(model=GPT, input=QUESTION, stream=stream),
            "messages": lambda: claude.messages.create(model=CLAUDE, messages=QUESTION, max_tokens=9, stream=stream),
        }[api]
        with billed(server, CLAUDE if api == "messages" else GPT, tools=LOOP) as run:
            calls = (create() for _ in range(4))
            list(run.answered(chain.from_iterable(calls) if stream else calls))


# Anthropic's tool runner


def runner_of(sdk, decorate, tool, **options):
    return sdk.beta.messages.tool_runner(
        model=CLAUDE, max_tokens=9, messages=QUESTION, tools=[decorate(tool, name="weather")], **options
    )


def message_of(turn):
    return turn.get_final_message() if hasattr(turn, "get_final_message") else turn


def show_progress(run, runner):
    list(runner)
    run.answered(runner.until_done())


def pass_the_rest(run, runner):
    next(runner)
    list(run.answered(runner))


def pass_it_when_done(run, runner):
    list(runner)
    run.answered(runner).until_done()


def leave_at_the_answer(run, runner):
    run.answered(next(message for message in map(message_of, runner) if message.stop_reason == "end_turn"))
    runner.close()


def pass_everything(run, runner):
    for turn in run.answered(runner):
        run.answered(message_of(run.answered(turn)))
    run.answered(runner.until_done())


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda run, runner: list(run.answered(runner)), id="loop"),
        pytest.param(lambda run, runner: run.answered(runner).until_done(), id="runner until done"),
        pytest.param(lambda run, runner: run.answered(runner.until_done()), id="last message"),
        show_progress,
        pass_the_rest,
        pass_it_when_done,
        leave_at_the_answer,
        pass_everything,
    ],
)
def test_the_tool_runner_is_billed_for_each_turn(server, stream, use):
    with anthropic.Anthropic(**server.login) as sdk, billed(server, CLAUDE, tools=LOOP) as run:
        use(run, runner_of(sdk, anthropic.beta_tool, weather, stream=stream))


@pytest.mark.asyncio
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("way", ["loop", "last message", "progress"])
async def test_the_asynchronous_tool_runner_is_billed_for_each_turn(server, stream, way):
    async def look_up(input: str) -> str:
        return weather(input)

    async with anthropic.AsyncAnthropic(**server.login) as sdk:
        runner = runner_of(sdk, anthropic.beta_async_tool, look_up, stream=stream)
        with billed(server, CLAUDE, tools=LOOP) as run:
            if way == "loop":
                assert len([turn async for turn in run.answered(runner)]) == 4
            else:
                if way == "progress":
                    assert len([turn async for turn in runner]) == 4
                assert (await run.answered(runner.until_done())).stop_reason == "end_turn"


def test_a_runner_that_spans_two_runs_is_billed_once(server):
    with anthropic.Anthropic(**server.login) as sdk:
        runner = runner_of(sdk, anthropic.beta_tool, weather)
        with billed(server, CLAUDE, tools=["weather"], calls=1) as run:
            run.answered(next(runner))
        with billed(server, CLAUDE) as run:
            run.answered(runner.until_done())


@pytest.mark.parametrize("passes_runner", [False, True])
@pytest.mark.parametrize(("reason", "marks"), [("end_turn", set()), ("max_tokens", {"truncated"})])
@pytest.mark.parametrize(
    "summary",
    [{"content": [{"type": "compaction", "content": "Rain"}], "stop_reason": "compaction"}, {"content": []}],
    ids=["summary", "no summary"],
)
def test_a_final_compaction_is_billed_but_is_not_the_answer(
    provider, recorder, *, passes_runner, reason, marks, summary
):
    answer = messages(CLAUDE)[0]
    provider.answers_with(answer | {"stop_reason": reason})
    provider.answers_with(answer | summary | {"id": "msg_2"})
    with anthropic.Anthropic(base_url=provider.url, api_key="none") as sdk, recorder.run() as run:
        runner = runner_of(sdk, anthropic.beta_tool, weather)
        for _ in run.answered(runner) if passes_runner else runner:
            runner.compact_before_next_turn()
        if not passes_runner:
            run.answered(runner.until_done())
    assert (recorder.call["inputTokens"], recorder.marks) == (200, marks)


@pytest.mark.parametrize("stream", [False, True])
def test_a_runner_whose_later_turn_fails_has_failed(provider, recorder, stream):
    whole, events = messages(CLAUDE)
    events[-2]["delta"]["stop_reason"] = whole["stop_reason"] = "pause_turn"
    provider.answers_with(events if stream else whole)
    provider.answers_with({}, status=400)
    with anthropic.Anthropic(base_url=provider.url, api_key="none") as sdk:
        with recorder.run() as run:
            turns = run.answered(runner_of(sdk, anthropic.beta_tool, weather, stream=stream))
        with pytest.raises(anthropic.BadRequestError):
            list(turns)
    assert (recorder.call["inputTokens"], recorder.marks) == (100, {"failed"})


# Gemini's automatic function calling


@pytest.fixture
def gemini(server):
    from google import genai

    with genai.Client(api_key="none", http_options={"base_url": server.url}) as client:
        yield client


@pytest.mark.parametrize("tools", [[], LOOP])
@pytest.mark.parametrize("way", ["message", "stream", "chunk by chunk", "models' stream"])
def test_a_gemini_chat_is_billed_for_each_function_call(server, gemini, tools, way):
    options = {"model": GEMINI, "config": {"tools": [weather]}}
    conversation = gemini.chats.create(**options)
    for _ in range(2):
        with billed(server, GEMINI, tools=tools) as run:
            if way == "message":
                run.answered(conversation.send_message("Rain?"))
            elif way == "stream":
                list(run.answered(conversation.send_message_stream("Rain?")))
            elif way == "models' stream":
                list(run.answered(gemini.models.generate_content_stream(contents="Rain?", **options)))
            else:
                for chunk in conversation.send_message_stream("Rain?"):
                    run.answered(chunk)


@pytest.mark.asyncio
@pytest.mark.filterwarnings("ignore:Inheritance class AiohttpClientSession")
async def test_an_asynchronous_gemini_chat_is_billed_for_each_function_call(server, gemini):
    with billed(server, GEMINI, tools=LOOP) as run:
        await run.answered(gemini.aio.chats.create(model=GEMINI, config={"tools": [weather]}).send_message("Rain?"))
    await gemini.aio.aclose()


def test_a_model_call_inside_a_gemini_tool_is_billed_once(server, gemini):
    def research(input: str) -> str:
        return run.used(gemini.models.generate_content(model=GEMINI, contents=input)).text

    with billed(server, GEMINI, tools=["research", None]) as run:
        run.answered(gemini.chats.create(model=GEMINI, config={"tools": [research]}).send_message("Rain?"))


def test_generate_content_has_no_cost_after_function_calls(server, gemini, caplog):
    with billed(server, GEMINI, tools=LOOP, unknown=EVERYTHING, warning=True) as run:
        run.answered(gemini.models.generate_content(model=GEMINI, contents="Rain?", config={"tools": [weather]}))
    assert "use Chat.send_message" in caplog.text


# LangChain


@pytest.fixture
def chat_model(server):
    from langchain_anthropic import ChatAnthropic
    from langchain_openai import ChatOpenAI

    def make(api="chat", model=GPT, **options):
        if api == "messages":
            return ChatAnthropic(model=CLAUDE, **server.login, **options)
        return ChatOpenAI(
            model=model, stream_usage=True, use_responses_api=api == "responses", **server.login, **options
        )

    return make


@pytest.mark.parametrize("habit", ["running_usage", "second_end"])
def test_a_langchain_stream_is_billed_once(server, chat_model, habit):
    server.habits = {habit: True}
    with billed(server, GPT) as run:
        list(run.answered(chat_model().stream("Rain?")))


def test_chunks_that_langchain_has_joined_name_their_model_once(server, chat_model):
    server.habits = {"second_end": True}
    with billed(server, GPT) as run:
        run.answered(reduce(operator.add, chat_model().stream("Rain?")))
    with billed(server, GPT) as run:
        run.answered(chat_model(streaming=True).invoke("Rain?"))


def test_a_hit_in_the_cache_of_langchain_is_free(server, chat_model):
    from langchain_core.caches import InMemoryCache

    model = chat_model(cache=InMemoryCache())
    for calls in (1, 0):
        with billed(server, GPT, calls=calls) as run:
            run.answered(model.invoke("Rain?"))


def test_a_hit_in_the_cache_of_litellm_is_free(server):
    class Stream:
        def __init__(self):
            self._hidden_params = hit

        def __iter__(self):
            return iter(chunks)

        def close(self):
            pass

    hit = {"cache_hit": True, "response_cost": 0.0}
    whole, chunks = chat(GPT)
    with billed(server, GPT, calls=0) as run:
        run.answered(whole | {"_hidden_params": hit})
    with billed(server, GPT, calls=0) as run:
        list(run.answered(Stream()))


AGENT_OPTIONS = {
    "result": None,
    "updates": {},
    "values": {"stream_mode": "values"},
    "messages": {"stream_mode": "messages"},
    "all modes": {"stream_mode": ["values", "messages", "updates"], "subgraphs": True},
    "version 2": {"stream_mode": ["updates", "values"], "version": "v2"},
}


@pytest.mark.nightly
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
@pytest.mark.parametrize("way", AGENT_OPTIONS)
def test_a_langchain_agent_is_billed_for_this_turn_and_not_its_history(server, chat_model, api, way):
    from langchain.agents import create_agent
    from langgraph.checkpoint.memory import InMemorySaver

    agent = create_agent(chat_model(api), [weather], checkpointer=InMemorySaver())
    request = ({"messages": QUESTION}, {"configurable": {"thread_id": "1"}})
    for _ in range(2):
        with billed(server, CLAUDE if api == "messages" else GPT, tools=LOOP) as run:
            if way == "result":
                run.answered(agent.invoke(*request))
            else:
                list(run.answered(agent.stream(*request, **AGENT_OPTIONS[way])))


def test_a_langchain_agent_that_resumes_is_billed_for_its_new_calls(server, chat_model):
    from langchain.agents import create_agent
    from langgraph.checkpoint.memory import InMemorySaver

    agent = create_agent(chat_model(), [weather], checkpointer=InMemorySaver(), interrupt_before=["tools"])
    thread = {"configurable": {"thread_id": "1"}}
    with billed(server, GPT, tools=["weather"], calls=1) as run:
        run.answered(agent.invoke({"messages": QUESTION}, thread))
    with billed(server, GPT, tools=["weather"]) as run:
        run.answered(agent.invoke(None, thread))
        run.answered(agent.invoke(None, thread, version="v2"))


def test_the_tokens_of_a_langchain_agent_include_the_calls_of_its_tools(server, chat_model):
    from langchain.agents import create_agent

    def research(input: str) -> str:
        """Ask another model."""
        return chat_model(model=MINI).invoke(input).text

    with billed(server, GPT, tools=["research", None]) as run:
        agent = create_agent(chat_model(), [research])
        list(run.answered(agent.stream({"messages": QUESTION}, stream_mode="messages")))


def test_a_langchain_agent_that_has_summarised_its_turn_has_no_cost(server, chat_model):
    from langchain.agents import create_agent
    from langchain.agents.middleware import SummarizationMiddleware

    summaries = SummarizationMiddleware(chat_model(model=MINI), trigger=("messages", 5), keep=("messages", 2))
    agent = create_agent(chat_model(), [weather], middleware=[summaries])
    with billed(server, GPT, tools=["weather", "weather", None], unknown=EVERYTHING, warning=True) as run:
        run.answered(agent.invoke({"messages": QUESTION}))
    for mode in ("messages", "updates"):
        with billed(server, GPT, tools=["weather", "weather", None], unknown=EVERYTHING, warning=True) as run:
            list(run.answered(agent.stream({"messages": QUESTION}, stream_mode=mode)))


# pydantic-ai


@pytest_asyncio.fixture
async def sdk(server):
    async with openai.AsyncOpenAI(**server.login) as sdk:
        yield sdk


def delegating_agent(sdk, report=lambda result: result, delegate=MINI):
    from pydantic_ai import Agent, RunContext
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    planner, researcher = (
        Agent(OpenAIChatModel(name, provider=OpenAIProvider(openai_client=sdk))) for name in (GPT, delegate)
    )

    @planner.tool
    async def research(context: RunContext, input: str) -> str:
        return report(await researcher.run(input, usage=context.usage)).output

    return planner


@pytest.mark.nightly
@pytest.mark.asyncio
@pytest.mark.parametrize("way", ["run", "run_stream", "events"])
@pytest.mark.parametrize("reports_delegate", [False, True])
async def test_a_pydantic_ai_agent_is_billed_once_for_its_delegate(server, sdk, way, reports_delegate):
    """The service keeps one counter for the whole conversation."""
    from pydantic_ai.usage import RunUsage

    agent = delegating_agent(sdk, lambda result: run.used(result) if reports_delegate else result)
    conversation = RunUsage()
    for _ in range(2):
        with billed(server, GPT, tools=["research", None]) as run:
            if way == "run":
                await run.answered(agent.run("Rain?", usage=conversation))
            elif way == "run_stream":
                async with run.answered(agent.run_stream("Rain?", usage=conversation)) as result:
                    await result.get_output()
            else:
                async with run.answered(agent.run_stream_events("Rain?", usage=conversation)) as events:
                    assert [event async for event in events]


@pytest.mark.nightly
@pytest.mark.asyncio
async def test_nested_runs_get_the_same_bill(server, sdk):
    server.tools = ["research"]
    published = MemoryPublisher()
    evidence = Evidence(published)
    with evidence.run(assigned()) as outer, evidence.run(assigned()) as inner:
        outer.answered(await inner.answered(delegating_agent(sdk).run("Rain?")))
    assert [outcome["estimatedCost"] for outcome in published.outcomes] == [server.settle()["estimatedCost"]] * 2


@pytest.mark.asyncio
async def test_a_delegate_without_a_price_leaves_the_cost_unknown(server, sdk):
    with billed(server, GPT, tools=["research", None], unknown=["estimatedCost"], warning=True) as run:
        await run.answered(delegating_agent(sdk, delegate="ours").run("Rain?"))


# OpenAI's Agents SDK


async def run_agent(run, way, agent):
    from agents import Runner

    if way == "run":
        await run.answered(Runner.run(agent, "Rain?"))
    elif way == "run_streamed":
        assert [event async for event in run.answered(Runner.run_streamed(agent, "Rain?")).stream_events()]
    else:
        assert [event async for event in run.answered(Runner.run_streamed(agent, "Rain?").stream_events())]


@pytest.mark.nightly
@pytest.mark.asyncio
@pytest.mark.parametrize("api", ["OpenAIResponsesModel", "OpenAIChatCompletionsModel"])
@pytest.mark.parametrize("way", ["run", "run_streamed", "events"])
async def test_each_agent_of_a_handoff_is_billed_at_its_own_price(server, sdk, api, way):
    import agents

    expert = agents.Agent("expert", model=getattr(agents, api)(MINI, sdk))
    tools = [agents.function_tool(weather)]
    triage = agents.Agent("triage", model=getattr(agents, api)(GPT, sdk), tools=tools, handoffs=[expert])
    with billed(server, GPT, tools=["weather", "transfer_to_expert"], route=MINI) as run:
        await run_agent(run, way, triage)


@pytest.mark.nightly
@pytest.mark.asyncio
@pytest.mark.parametrize(("way", "unknown"), [("run", ["estimatedCost"]), ("events", EVERYTHING)])
async def test_an_agent_in_a_tool_leaves_the_cost_unknown(server, sdk, way, unknown):
    from agents import Agent, OpenAIResponsesModel

    research = Agent("researcher", model=OpenAIResponsesModel(MINI, sdk)).as_tool("research", "Finds facts.")
    with billed(server, GPT, tools=["research", None], unknown=unknown, warning=True) as run:
        await run_agent(run, way, Agent("planner", model=OpenAIResponsesModel(GPT, sdk), tools=[research]))


@pytest.mark.asyncio
@pytest.mark.parametrize("declared", [None, MINI])
async def test_the_model_of_a_run_config_is_the_assigned_or_the_stated_model(server, sdk, declared):
    from agents import Agent, OpenAIResponsesModel, RunConfig, Runner

    config = RunConfig(model=OpenAIResponsesModel(GPT, sdk))
    with billed(server, GPT) as run:
        await run.answered(Runner.run(Agent("planner", model=declared), "Rain?", run_config=config))
        if declared:
            run.executed(model_route=GPT)
