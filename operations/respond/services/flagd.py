"""Rolls a flag back in the JSON or YAML file that flagd watches."""

import json
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from contracts.errors import SettingsError
from operations.respond.rollback import CODE_DEFAULT, FlagServiceUnavailable, RollbackRefused, RollbackRequest
from operations.respond.services.base import find_harmful, find_target
from operations.respond.services.flagd_targeting import gives_only, replace_variants, variant_name


class _FlagVersion(NamedTuple):
    definition: str
    edited_at: int
    """When someone else last changed the definition, in µs."""


class FlagdFile:
    """Replaces the harmful variant by the target. The file's previous content is kept next to it."""

    def __init__(self, path: Path) -> None:
        if not path.is_file():
            raise SettingsError(f"{path} is not a file; set --url to the path of flagd's flag definitions")
        self._path = path
        self._is_yaml = path.suffix in {".yaml", ".yml"}
        self._versions: dict[str, _FlagVersion] = {}
        self._read_modified_at = 0
        self._lock = threading.Lock()  # access checks have their own thread
        self.poll()

    def poll(self) -> None:
        """Record when each flag's definition changes.

        A flag that was edited after a signal is not rolled back. With only the file's modification time, an edit to one
        flag would block the rollback of all flags.
        """
        with self._lock, suppress(OSError, ValueError, YAMLError, LookupError, TypeError, AttributeError):
            if _modified_at(self._path) != self._read_modified_at:
                self._read(YAML())

    def roll_back(self, rollback: RollbackRequest) -> str:
        try:
            with self._lock:
                return self._change(self._path.resolve(), rollback)
        except OSError as error:
            raise FlagServiceUnavailable(f"{self._path} cannot be changed: {error.strerror}") from None
        except (ValueError, YAMLError):
            raise FlagServiceUnavailable(f"{self._path} has a syntax error") from None

    def _read(self, yaml: YAML) -> Any:  # noqa: ANN401 - JSON or YAML
        text = self._path.read_text(encoding="utf-8-sig")
        self._read_modified_at = _modified_at(self._path)
        document = yaml.load(text) if self._is_yaml else json.loads(text)
        for key, flag in _flags_by_key(document["flags"]):
            definition = _definition(flag, document)
            if key not in self._versions or self._versions[key].definition != definition:
                self._versions[key] = _FlagVersion(definition, self._read_modified_at)
        return document

    def _change(self, path: Path, rollback: RollbackRequest) -> str:
        yaml = YAML()  # an instance is not thread-safe
        yaml.preserve_quotes = True
        document = self._read(yaml)
        key = rollback.signal.flag_key
        flag = _find_flag(document["flags"], key, path.name)
        variants = [{"name": variant_name(name), "value": value} for name, value in flag["variants"].items()]
        target = find_target(rollback, variants, path.name)["name"]
        harmful = {variant["name"] for variant in find_harmful(rollback, variants, path.name)}
        if flag.get("state") == "DISABLED":
            raise RollbackRefused(f"the flag is disabled in {path.name}, so users get {CODE_DEFAULT}; change that")

        edited_at = self._versions[key].edited_at
        rollback.authorize(edited_at, f"change the flag in {path.name}", rollback.target)
        for part in flag.keys() & {"defaultVariant", "targeting"}:
            rule = json.loads(json.dumps(flag[part]))  # a copy, because flags may share a rule through a YAML anchor
            flag[part] = replace_variants(rule, harmful, target)
        serves_only_target = variant_name(flag.get("defaultVariant")) == target and gives_only(
            flag.get("targeting"), target
        )
        if serves_only_target:
            flag.pop("targeting", None)

        self._write(path, document, yaml)
        self._versions[key] = _FlagVersion(_definition(flag, document), edited_at)
        if serves_only_target:
            return f"Set the flag to {rollback.target} in {self._path.name}"
        return f"Replaced {' and '.join(sorted(harmful))} by {target} in {self._path.name}"

    def _write(self, path: Path, document: object, yaml: YAML) -> None:
        draft = path.with_name(f".{path.name}.tmp")
        with draft.open("w", encoding="utf-8") as file:
            if self._is_yaml:
                yaml.dump(document, file)
            else:
                print(json.dumps(document, indent=2, ensure_ascii=False), file=file)
        shutil.copymode(path, draft)
        shutil.copy(path, f"{path}.{self._read_modified_at}.bak")
        draft.replace(path)


def _flags_by_key(flags: Any) -> list[tuple[str, Any]]:  # noqa: ANN401 - JSON or YAML
    """Return each key with its flag. `flags` is a map by key, or a list of flags that have a field `key`."""
    return [(flag.get("key"), flag) for flag in flags] if isinstance(flags, list) else [*flags.items()]


def _definition(flag: object, document: Any) -> str:  # noqa: ANN401 - JSON or YAML
    """Return a text that changes with the flag and the shared rules that it uses, but not with the file's layout."""
    text = json.dumps(flag, default=str)
    shared_rules = [rule for name, rule in document.get("$evaluators", {}).items() if json.dumps(name) in text]
    return json.dumps([json.loads(text), shared_rules], sort_keys=True, default=str)


def _find_flag(flags: Any, key: str, file: str) -> Any:  # noqa: ANN401 - JSON or YAML
    matches = [flag for name, flag in _flags_by_key(flags) if name == key]
    if not matches:
        raise RollbackRefused(f"{file} does not have this flag")
    if len(matches) > 1:
        raise RollbackRefused(f"{file} has this flag in {len(matches)} flag sets; change the affected flag by hand")
    return matches[0]


def _modified_at(path: Path) -> int:
    return path.stat().st_mtime_ns // 1000
