"""Rolls a flag back in the JSON or YAML file that flagd watches."""

import json
import shutil
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from contracts.errors import SettingsError
from operations.respond.rollback import CODE_DEFAULT, FlagServiceUnavailable, RollbackRefused, RollbackRequest


class FlagdFile:
    """Sets the default variant and removes the targeting. The file's previous content is kept next to it."""

    def __init__(self, path: Path) -> None:
        if not path.is_file():
            raise SettingsError(f"{path} is not a file; set --url to the path of flagd's flag definitions")
        self._path = path
        self._is_yaml = path.suffix in {".yaml", ".yml"}
        self._edited_before: dict[int, int] = {}
        """Maps the time of each of our writes to the time of the last edit by someone else.

        Otherwise, rolling back one flag would look like a person's change to the other flags in the file.
        """

    def roll_back(self, rollback: RollbackRequest) -> str:
        try:
            self._change(self._path.resolve(), rollback)
        except OSError as error:
            raise FlagServiceUnavailable(f"{self._path} cannot be changed: {error.strerror}") from None
        except (ValueError, YAMLError):
            raise FlagServiceUnavailable(f"{self._path} has a syntax error") from None
        return f"Set the flag to {rollback.target} in {self._path.name}"

    def _change(self, path: Path, rollback: RollbackRequest) -> None:
        yaml = YAML()  # an instance is not thread-safe
        yaml.preserve_quotes = True
        text = path.read_text(encoding="utf-8-sig")
        document: Any = yaml.load(text) if self._is_yaml else json.loads(text)
        flag = _find_flag(document["flags"], rollback.signal.flag_key, path.name)
        variants = {_variant_name(key): value for key, value in flag["variants"].items()}
        matching = [name for name, value in variants.items() if rollback.is_target(name, value)]
        if not matching:
            raise RollbackRefused(f"the flag has no variant {rollback.target} in {path.name}; add one")
        if flag.get("state") == "DISABLED":
            raise RollbackRefused(f"the flag is disabled in {path.name}, so users get {CODE_DEFAULT}; change that")

        modified_at = _modified_at(path)
        edited_at = self._edited_before.get(modified_at, modified_at)
        rollback.authorize(edited_at, f"change the flag in {path.name}", rollback.target)
        flag["defaultVariant"] = rollback.target if rollback.target in matching else matching[0]
        flag.pop("targeting", None)

        draft = path.with_name(f".{path.name}.tmp")
        with draft.open("w", encoding="utf-8") as file:
            if self._is_yaml:
                yaml.dump(document, file)
            else:
                print(json.dumps(document, indent=2, ensure_ascii=False), file=file)
        shutil.copymode(path, draft)
        shutil.copy(path, f"{path}.{modified_at}.bak")
        draft.replace(path)
        self._edited_before[_modified_at(path)] = edited_at


def _find_flag(flags: Any, key: str, file: str) -> Any:  # noqa: ANN401 - JSON or YAML
    """Return the flag with this key. `flags` is a map by key, or a list of flags that have a field `key`."""
    pairs = [(flag.get("key"), flag) for flag in flags] if isinstance(flags, list) else flags.items()
    matches = [flag for name, flag in pairs if name == key]
    if not matches:
        raise RollbackRefused(f"{file} does not have this flag")
    if len(matches) > 1:
        raise RollbackRefused(f"{file} has this flag in {len(matches)} flag sets; change the right one by hand")
    return matches[0]


def _variant_name(key: object) -> str:
    """Return a name that YAML may have read as a boolean or a number."""
    return key if isinstance(key, str) else json.dumps(key)


def _modified_at(path: Path) -> int:
    return path.stat().st_mtime_ns // 1000
