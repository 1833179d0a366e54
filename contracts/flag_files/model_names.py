"""Decides whether the model that answered is one that a flag file names.

Providers answer a request for `gpt-4.1` as `gpt-4.1-2025-04-14`, and gateways as `openai/gpt-4.1`. These are the same
model, while `gpt-4.1-nano` is another one. A server that a team hosts names the model's file or folder, so
`/models/smol-Q8_0.gguf` is `smol-Q8_0`, but not `smol-Q4_0`.

The patterns work in Python and in DuckDB's `regexp_full_match`.
"""

import re
from functools import lru_cache
from typing import Final, NamedTuple

_VENDOR: Final = (
    "(?:ai21|amazon|anthropic|azure|azure_openai|bedrock|cohere|deepseek|google|google-gla|google-vertex|google_genai"
    "|groq|meta|mistral|ollama|openai|openrouter|qwen|xai)"
)
_FOLDERS: Final = r"(?:[^/\\]*[/\\])*"
_GATEWAYS: Final = f"{_FOLDERS}(?:{_VENDOR}:)?"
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

_ROOT: Final = r"(?:[.~]*|[A-Za-z]:)[/\\]"
"""Matches the start of a path on disk, such as `/`, `./` or `C:/`. No provider's name starts like that."""
_EXTENSION: Final = r"(?:-[0-9]{5}-of-[0-9]{5})?\.(?:gguf|llamafile|safetensors|onnx|bin)"
_PATH_END: Final = rf"{_EXTENSION}|[/\\]"
_PATH: Final = re.compile(f"(.+?)({_PATH_END})?", re.DOTALL)

_MODEL: Final = f"(.+?)(?:[-@]({_SNAPSHOT})|{_LATEST})?"
_BEDROCK_NAME: Final = re.compile(f"({_GATEWAYS}{_BEDROCK})(?=[a-z]){_MODEL}({_BEDROCK_REVISION})?", re.DOTALL)
_NAME: Final = re.compile(f"({_GATEWAYS}){_MODEL}({_REVISION})?", re.DOTALL)

_OPEN_FAMILIES: Final = "llama|qwen|gemma|smol|olmo|granite|gpt-oss|distill|phi-?[0-9]"
_QUANTISATIONS: Final = "q[0-9]_|gguf|awq|gptq|fp8"
_OLLAMA_TAG: Final = r":(?:latest|e?[0-9.x]+[bm])\b"
_REPOSITORY: Final = "/[^/]*[A-Z]"
_SELF_HOSTED: Final = re.compile(
    f"^{_ROOT}|^ollama|{_EXTENSION}$|{_OLLAMA_TAG}|{_REPOSITORY}|(?i:{_OPEN_FAMILIES}|{_QUANTISATIONS})"
)


class ModelName(NamedTuple):
    """The parts of a name such as `us.anthropic.claude-sonnet-4-20250514-v1:0`; absent parts are empty."""

    provider: str
    model: str
    snapshot: str
    """The dated version."""
    revision: str
    path_end: str
    """The extension of a file, or the slash after a folder."""


def parse_model(name: str) -> ModelName:
    """Split a model name into its parts. The folders of a path count as its provider."""
    path = _PATH.fullmatch(name)
    stem, path_end = path.groups(default="") if path else ("", "")
    match = _BEDROCK_NAME.fullmatch(stem) or _NAME.fullmatch(stem)
    if match is None:
        return ModelName("", name, "", "", "")
    provider, model, snapshot, revision = match.groups(default="")
    return ModelName(provider, model, snapshot, revision, path_end)


def looks_self_hosted(name: str) -> bool:
    """Return whether a name suggests a model without a list price, such as `qwen3:8b`. This only sets a default."""
    is_on_bedrock = parse_model(name).revision
    return bool(_SELF_HOSTED.search(name)) and not is_on_bedrock


def model_name_fix(reported: str = "NAME") -> str:
    """Say what to do if exposures name a model that their variation does not accept. All messages give this advice."""
    return (
        "If the planned model only has another name, list that name in its variation, as in "
        f"`{{modelRoute: PLANNED, models: [{reported}]}}`; the experiment continues. If another model answers, correct "
        "the service or its gateway."
    )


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
    a name without a provider, as most responses have. A path in the flag file rules out other folders in the same way.
    """
    name = parse_model(planned)

    snapshot = f"(?:[-@](?:{_SNAPSHOT})|{_LATEST})?"
    if name.snapshot:
        snapshot = f"[-@]{name.snapshot}"

    model = re.sub(r"(?<=[0-9])(?:\\\.|-)(?=[0-9])", "[.-]", _escape(name.model))  # 4.5 at OpenRouter is 4-5 elsewhere
    revision = f"{name.revision}{_CAPACITY}" if name.revision else _REVISION
    if name.provider.endswith(".") and not name.revision:
        revision = _BEDROCK_REVISION

    path_end = _escape(name.path_end) or _PATH_END
    base_name = f"{model}{snapshot}(?:{revision})?(?:{path_end})?"
    repository = _escape(planned.replace("/", "--"))
    in_hugging_face_cache = f"{_FOLDERS}models--(?:[^/]+--)?{repository}/snapshots/[0-9a-f]+/?"
    if not name.provider:
        on_bedrock = f"{_BEDROCK}{model}{snapshot}(?:{revision if name.revision else _BEDROCK_REVISION})?"
        return f"{_GATEWAYS}(?:{base_name}|{on_bedrock})|{in_hugging_face_cache}"

    provider = _pinned_provider(name.provider)
    if name.path_end or re.match(_ROOT, planned):
        return f"{provider}{base_name}"
    return f"(?:{provider}|{_ROOT}{_FOLDERS}){base_name}|{in_hugging_face_cache}"


def _pinned_provider(provider: str) -> str:
    """Return a regular expression for the prefixes that match the provider named in a flag file.

    For example, `openrouter/openai/` also matches `proxy/openrouter/openai/`, `openai/` and no prefix. Leading parts
    can be missing because each gateway strips its own name.
    """
    pattern = _FOLDERS
    if re.fullmatch(r"[^/.]+\.", provider):  # a vendor on Bedrock, in any region
        pattern += _REGION
    for step in re.findall(r"[^/.\\]*[/.\\]|[^/.\\]+", re.sub("^[.~]*/", "", provider)):
        pattern = f"(?:{pattern}{_escape(step)})?"
    return pattern


def _escape(text: str) -> str:
    return re.sub(r"[\\.^$*+?()\[\]{}|]", r"\\\g<0>", text)
