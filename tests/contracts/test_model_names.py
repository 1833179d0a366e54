"""Model names mean the same in Python and in SQL."""

import duckdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from contracts.flag_files.changes import epoch_key
from contracts.flag_files.model_names import looks_self_hosted
from contracts.flags import Route, load_contract
from tests.support.pipeline.records import EXAMPLE


def accepts(route, model):
    [(in_sql,)] = duckdb.execute("SELECT regexp_full_match(?, ?)", [model, route.model_pattern]).fetchall()
    assert in_sql == route.accepts_model(model)
    return in_sql


@pytest.mark.parametrize(
    ("planned", "same", "other"),
    [
        ("gpt-4.1", "gpt-4.1-2025-04-14 openrouter/openai/gpt-4.1 openai:gpt-4.1", "gpt-4.1-nano-2025-04-14 gpt-401"),
        ("gpt-4", "gpt-4-0613", "gpt-4o gpt-4.1 gpt-4-32k chatgpt-4 ft:gpt-4:acme::x"),
        ("claude-opus-4", "claude-opus-4@20250514 us.anthropic.claude-opus-4-20250514-v1:0", "claude-opus-4-1"),
        ("mistral-large-latest", "mistral-large-2411 mistral/mistral-large", "mistral-small-2411"),
        ("gemini-2.0-flash", "models/gemini-2.0-flash-001", "gemini-2.0-flash-lite-001"),
        ("gpt-4o-2024-08-06", "azure/gpt-4o-2024-08-06", "gpt-4o gpt-4o-2024-11-20"),
        ("azure/gpt-4o", "gpt-4o-2024-08-06 proxy/azure/gpt-4o", "openai/gpt-4o"),
        ("openrouter/openai/gpt-4o", "openai/gpt-4o gpt-4o", "azure/gpt-4o"),
        (
            "claude-opus-4-6",
            "us.anthropic.claude-opus-4-6-v1 in.anthropic.claude-opus-4-6 claude-opus-4-6@default a/claude-opus-4.6",
            "claude-opus-4-6-v2 us.anthropic.claude-opus-4-7-v1",
        ),
        ("claude-opus-4", "anthropic.claude-opus-4-20250514-v1:0:200k", "us.anthropic.claude-opus-4-6-v1"),
        ("claude-opus-4-6@default", "claude-opus-4-6", "claude-opus-4"),
        (
            "us.anthropic.claude-opus-4-6-v1",
            "claude-opus-4-6 anthropic.claude-opus-4-6-v1:0 arn:aws:bedrock:profile/us.anthropic.claude-opus-4-6-v1",
            "eu.anthropic.claude-opus-4-6-v1 us.anthropic.claude-opus-4-6-v2",
        ),
        ("amazon.nova-pro", "us-gov.amazon.nova-pro-v1:0 amazon.nova-pro-v1", "amazon.nova-lite-v1:0"),
        ("gpt-oss-120b", "openai.gpt-oss-120b-1:0", "openai.gpt-oss-20b-1:0 gpt-oss-120b-1"),
        ("kimi-k3", "us.moonshotai.kimi-k3", "us.moonshotai.kimi-k3.1"),
        ("deepseek-v3", "deepseek/deepseek-v3", "deepseek-v4 deepseek deepseek-v3.1"),
        ("llama3:8b", "ollama/llama3:8b", "llama3:70b qwen:8b 8b"),
        (
            "smol-Q8_0",
            r"smol-Q8_0.gguf /models/smol-Q8_0.gguf C:\m\smol-Q8_0.gguf smol-Q8_0-00001-of-00003.gguf",
            "smol-Q4_0.gguf smol.gguf /smol-Q8_0/smol-Q4_0.gguf",
        ),
        ("smol", "../smol.gguf hosted_vllm//models/smol/", "smol-Q4_0.gguf smol.Q4_0.gguf smol.q4_0.gguf"),
        ("smol.gguf", "smol models/smol.gguf", "gguf phi.gguf smol.onnx"),
        ("/m/q4/model.gguf", "/m/q4/model.gguf /mnt/m/q4/model.gguf model.gguf", "/m/q8/model.gguf"),
        ("q4/model.gguf", "./q4/model.gguf", "./q8/model.gguf"),
        ("./awq/qwen", "/srv/awq/qwen/ qwen", "/srv/fp8/qwen"),
        (
            "Qwen/Qwen3-8B",
            "/models/Qwen3-8B/ Qwen3-8B.gguf /hub/models--Qwen--Qwen3-8B/snapshots/b968",
            "unsloth/Qwen3-8B /models/Qwen3-8B-AWQ /hub/models--unsloth--Qwen3-8B/snapshots/b968",
        ),
        ("Qwen3-8B", "/hub/models--Qwen--Qwen3-8B/snapshots/b968/", "/hub/models--Qwen--Qwen3-8B-FP8/snapshots/b968"),
    ],
)
def test_model_names_match_with_any_date_or_provider_unless_the_flag_file_names_one(planned, same, other):
    assert [name for name in f"{same} {other}".split() if accepts(Route(planned), name)] == same.split()


@pytest.mark.slow
@settings(max_examples=5 * settings().max_examples)
@given(st.lists(st.sampled_from([*"a/.:@-(*\\[|é \n", "openai", "0613", "latest", "-v1:0"]), min_size=1).map("".join))
def test_a_model_name_matches_itself_literally(name):
    assert accepts(Route(name), name)
    assert not accepts(Route(name), "z")


def test_adding_a_models_list_to_a_route_keeps_the_epoch():
    text = EXAMPLE.replace("support_model_b", "support_model_b\n      models: [gpt-4.1, o3]")
    listed = load_contract(text, "flag.yaml")
    route = listed.variations["candidate"]
    assert [accepts(route, name) for name in ("support_model_b", "o3-2025-04-16", "o3-mini")] == [True, True, False]
    assert epoch_key(listed) == epoch_key(load_contract(EXAMPLE, "flag.yaml"))


def test_the_names_of_open_models_look_self_hosted():
    own = ["smol-Q8_0", "ours.gguf", "/models/ours", "deepseek-r1:1.5b", "llama3.2", "deepseek-ai/DeepSeek-R1"]
    others = ["gpt-4.1", "openai/gpt-5", "gemini-1.5-flash-8b", "us.meta.llama3-3-70b-instruct-v1:0", "model-v1"]
    assert [*filter(looks_self_hosted, own + others)] == own
