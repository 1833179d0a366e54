"""The settings as the manual lists them."""

from collections.abc import Iterator
from typing import NamedTuple

from runtime.settings import PREFIX, Settings


class SettingRow(NamedTuple):
    """A setting in the documentation; `default` is empty if there is none."""

    name: str
    default: str
    meaning: str


def describe_settings() -> Iterator[SettingRow]:
    """Yield every setting, with its default as a user would write it."""
    for name, field in Settings.model_fields.items():
        default = field.get_default(call_default_factory=True, validated_data={})
        yield SettingRow(PREFIX + name.upper(), "" if default is None else str(default), field.description or "")
