"""Decides whether the model that answered is one that a flag file names.

Providers answer a request for `gpt-4.1` as `gpt-4.1-2025-04-14`, and gateways as `openai/gpt-4.1`. These are the same
model, while `gpt-4.1-nano` is another one. The patterns work in Python and in DuckDB's `regexp_full_match`.
"""

import re
from functools import lru_cache
from typing import Final, NamedTuple

_VENDOR: Final = (
    "(?:ai21|amazon|anthropic|azure|azure_openai|bedrock|cohere|deepseek|google|google-gla|google-vertex|google_genai"
    "|groq|meta|mistral|ollama|openai|openrouter|qwen|xai)"
)
_GATEWAYS: Final = f"(?:[^/]+/)*(?:{_VENDOR}:)?"
"""Matches a gateway prefix: any path, or a known vendor and a colon. Other colons belong to the name: `llama3:8b`."""

_REGION: Final = r"(?:[a-z]+(?:-gov)?\.)?"
_BEDROCK: Final = rf"{_REGION}(?:[a-z]+|ai21)\."
"""Matches Amazon Bedrock's prefix of region and vendor, such as `us.anthropic.`.

The vendor pattern allows only letters, or `ai21`, so that `gpt-4.` in `gpt-4.1` is not mistaken for a prefix.
"""

_YEAR: Final = "20[0-9]{2}"
_MONTH: Final = "(?:0[1-9]|1[0-2])"
_DAY: Final = "(?:0[1-9]|[12][0-9]|3[01])"
_SNAPSHOTS: Final = (
    f"{_YEAR}-?{_MONTH}-?{_DAY}",  # gpt-4.1-2025-04-14, claude-sonnet-4-20250514
    f"{_MONTH}-?{_DAY}",  # gpt-4-0613
    f"2[3-9]{_MONTH}",  # mistral-large-2411
    f"{_MONTH}-{_YEAR}",  # command-r-08-2024
    "00[0-9]",  # gemini-2.0-flash-001
)
_SNAPSHOT: Final = "|".join(_SNAPSHOTS)
_LATEST: Final = "[-@:]latest|@default"
_CAPACITY: Final = "(?::[0-9]+k?)*"  # the rest of -v1:0:200k
_REVISION: Final = f"-v[0-9]+:[0-9]+{_CAPACITY}"
_BEDROCK_REVISION: Final = f"-(?:v[0-9]+|[0-9]+:[0-9]+){_CAPACITY}"
"""`-v1` is a revision only after Bedrock's prefix, because `deepseek-v3` and `deepseek-v4` are different models."""

_MODEL: Final = f"(.+?)(?:[-@]({_SNAPSHOT})|{_LATEST})?"
_BEDROCK_NAME: Final = re.compile(f"({_GATEWAYS}{_BEDROCK})(?=[a-z]){_MODEL}({_BEDROCK_REVISION})?", re.DOTALL)
_NAME: Final = re.compile(f"({_GATEWAYS}){_MODEL}({_REVISION})?", re.DOTALL)


class ModelName(NamedTuple):
    """The parts of a name such as `us.anthropic.claude-sonnet-4-20250514-v1:0`; absent parts are empty."""

    provider: str
    model: str
    snapshot: str
    """The dated version."""
    revision: str


def parse_model(name: str) -> ModelName:
    """Split a model name into its parts."""
    match = _BEDROCK_NAME.fullmatch(name) or _NAME.fullmatch(name)
    if match is None:
        return ModelName("", name, "", "")
    return ModelName(*match.groups(default=""))


def is_snapshot_of(name: str, alias: str) -> bool:
    """Return whether a model name is a dated version of `alias` at the same provider.

    A date after `@` implies that the provider is Vertex AI.
    """
    dated = parse_model(name)
    undated = parse_model(alias)
    is_same_provider = dated.provider == undated.provider and ("@" in name) == ("@" in alias)
    return is_same_provider and dated.model == undated.model and bool(dated.snapshot) and not undated.snapshot


def is_same_model(first: str, second: str) -> bool:
    """Return whether a flag file with either name accepts the other name, as for `gpt-5` and `openai/gpt-5`."""
    return bool(re.fullmatch(model_name_pattern(first), second) or re.fullmatch(model_name_pattern(second), first))


@lru_cache(maxsize=4096)
def model_name_pattern(planned: str) -> str:
    """Return a regular expression for all names of a model that a flag file names.

    A date in the flag file pins that version. A provider in the flag file rules out other providers, but also matches
    a name without a provider, as most responses have.
    """
    name = parse_model(planned)

    snapshot = f"(?:[-@](?:{_SNAPSHOT})|{_LATEST})?"
    if name.snapshot:
        snapshot = f"[-@]{name.snapshot}"

    model = re.sub(r"(?<=[0-9])(?:\\\.|-)(?=[0-9])", "[.-]", _escape(name.model))  # 4.5 at OpenRouter is 4-5 elsewhere
    revision = f"{name.revision}{_CAPACITY}" if name.revision else _REVISION
    if name.provider.endswith(".") and not name.revision:
        revision = _BEDROCK_REVISION

    if name.provider:
        return f"{_pinned_provider(name.provider)}{model}{snapshot}(?:{revision})?"
    on_bedrock = f"{_BEDROCK}{model}{snapshot}(?:{revision if name.revision else _BEDROCK_REVISION})?"
    return f"{_GATEWAYS}(?:{model}{snapshot}(?:{revision})?|{on_bedrock})"


def _pinned_provider(provider: str) -> str:
    """Return a regular expression for the prefixes that match the provider named in a flag file.

    For example, `openrouter/openai/` also matches `proxy/openrouter/openai/`, `openai/` and no prefix. Leading parts
    can be missing because each gateway strips its own name.
    """
    pattern = "(?:[^/]+/)*"
    if re.fullmatch(r"[^/.]+\.", provider):  # a vendor on Bedrock, in any region
        pattern += _REGION
    for step in re.findall("[^/.]*[/.]|[^/.]+", provider):
        pattern = f"(?:{pattern}{_escape(step)})?"
    return pattern


def _escape(text: str) -> str:
    return re.sub(r"[\\.^$*+?()\[\]{}|]", r"\\\g<0>", text)
