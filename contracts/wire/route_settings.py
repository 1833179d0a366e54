"""The `settings` of an exposure: what ran, besides its model, prompt and retrieval. The lake keeps them as JSON."""

import json
from collections.abc import Mapping
from typing import Final

STEP_MODELS: Final = "stepModels"
"""The further models that answered steps of a request, separated by commas. They are checked like `modelRoute`."""

HELPER_MODELS: Final = "helperModels"
"""The models of helper calls, such as a router's, separated by commas. A route need not list them."""


def read_settings(stored: str | None) -> Mapping[str, str]:
    """Return the settings that have a value."""
    return {name: value for name, value in json.loads(stored or "{}").items() if value is not None}


def step_models(stored: str | None) -> list[str]:
    return _split_setting(stored, STEP_MODELS)


def helper_models(stored: str | None) -> list[str]:
    return _split_setting(stored, HELPER_MODELS)


def _split_setting(stored: str | None, setting: str) -> list[str]:
    names = read_settings(stored).get(setting, "").split(",")
    return [*filter(None, map(str.strip, names))]
