"""Rolls a flag back, and sets its split, in the JSON or YAML file that flagd watches."""

import hashlib
import json
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from contracts.durations import Instant
from contracts.errors import SettingsError
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from responder.flag_services.base import find_harmful, find_target
from responder.flag_services.flagd_splits import read_targeting, write_targeting
from responder.flag_services.flagd_targeting import gives_only, may_give, replace_variants, variant_name
from responder.flag_services.rollback import (
    CODE_DEFAULT,
    FlagDisabled,
    FlagServiceUnavailable,
    NoChange,
    RollbackRefused,
    RollbackRequest,
)
from responder.flag_services.splits import ServiceSplit, interpret_targeting, name_variations, new_default, new_seed
from sinks.storage.paths import is_file

_LOCK: Final = threading.Lock()  # rollbacks, access checks and release steps each have a thread


class _FlagVersion(NamedTuple):
    definition: str
    edited_at: Instant
    """When someone else last changed the definition."""

    @property
    def revision(self) -> str:
        """A short hash of the definition."""
        return hashlib.sha256(self.definition.encode()).hexdigest()[:16]


class FlagdFile:
    """Replaces the harmful variant by the target. The file's previous content is kept next to it."""

    def __init__(self, path: Path) -> None:
        if not is_file(path):
            raise SettingsError(f"{path} is not a file; set --url to the path of flagd's flag definitions")
        self._path = path
        self._is_yaml = path.suffix in {".yaml", ".yml"}
        self._versions: dict[str, _FlagVersion] = {}
        self._last_read_text = ""
        self._last_modified_at = 0
        self.poll()

    def poll(self) -> None:
        """Record when each flag's definition changes.

        A flag that was edited after a signal is not rolled back. With only the file's modification time, an edit to one
        flag would block the rollback of all flags.
        """
        with _LOCK, suppress(OSError, ValueError, YAMLError, LookupError, TypeError, AttributeError):
            if _modified_at(self._path) != self._last_modified_at:
                self._read(YAML())

    def roll_back(self, rollback: RollbackRequest) -> str:
        with self._editing() as yaml:
            return self._roll_back_in_file(yaml, rollback)

    def read_split(self, flag: PlannedFlag) -> ServiceSplit:
        """Return the split that the flag has in the file. Raises RollbackRefused if the flag is disabled."""
        with self._editing() as yaml:
            key = flag.file.flag_key
            definition = _find_flag(self._read(yaml)["flags"], key, self._path.name)
            revision = self._versions[key].revision

        if definition.get("state") == "DISABLED":
            raise FlagDisabled(f"the flag is disabled in {self._path.name}; if the release should go on, enable it")
        variants = _variants(definition)
        file_names = name_variations(flag, variants)
        names = {variant["name"]: name for variant, name in zip(variants, file_names, strict=True)}
        plain_definition = json.loads(json.dumps(definition, default=str))  # without the YAML parser's types
        return interpret_targeting(flag, read_targeting(flag, plain_definition, names, revision))

    def set_split(self, flag: PlannedFlag, step: Step, current: ServiceSplit) -> None:
        """Write the step's split into the flag's targeting, unless the flag has changed since `current` was read."""
        with self._editing() as yaml:
            key = flag.file.flag_key
            document = self._read(yaml)
            if self._versions[key].revision != current.targeting.revision:
                raise FlagServiceUnavailable(f"the flag in {self._path.name} has just been changed")
            definition = _find_flag(document["flags"], key, self._path.name)
            definition["targeting"] = write_targeting(
                flag, step.split, current.targeting, new_seed(flag, step, current)
            )
            if default := new_default(flag, step, current.targeting):
                definition["defaultVariant"] = current.targeting.native.variants[default]
            self._write(document, yaml)

    @contextmanager
    def _editing(self) -> Iterator[YAML]:
        """Lock the file, and give a parser for it. Raises FlagServiceUnavailable if the file is unusable."""
        yaml = YAML()  # an instance is not thread-safe
        yaml.preserve_quotes = True
        try:
            with _LOCK:
                yield yaml
        except OSError as error:
            raise FlagServiceUnavailable(f"{self._path} cannot be changed: {error.strerror}") from None
        except ValueError, YAMLError:
            raise FlagServiceUnavailable(f"{self._path} has a syntax error") from None

    def _read(self, yaml: YAML) -> Any:  # noqa: ANN401 - JSON or YAML
        """Parse the file, and record the file's modification time for each flag whose definition has changed."""
        text = self._last_read_text = self._path.read_text(encoding="utf-8-sig")
        self._last_modified_at = _modified_at(self._path)
        document = yaml.load(text) if self._is_yaml else json.loads(text)
        for key, flag in _flags_by_key(document["flags"]):
            definition = _canonical_definition(flag, document)
            if key not in self._versions or self._versions[key].definition != definition:
                self._versions[key] = _FlagVersion(definition, self._last_modified_at)
        return document

    def _roll_back_in_file(self, yaml: YAML, rollback: RollbackRequest) -> str:
        """Replace the harmful variants by the target in the flag's default and targeting, and say what was done.

        If the flag then serves only the target, its targeting is removed, unless a release plan needs it to restart.
        """
        path = self._path.resolve()
        document = self._read(yaml)
        key = rollback.signal.flag_key
        flag = _find_flag(document["flags"], key, path.name)
        variants = _variants(flag)
        target = find_target(rollback, variants, path.name)["name"]
        harmful = {variant["name"] for variant in find_harmful(rollback, variants, path.name)}
        if flag.get("state") == "DISABLED":
            raise RollbackRefused(f"the flag is disabled in {path.name}, so users get {CODE_DEFAULT}; change that")

        edited_at = self._versions[key].edited_at
        parts = flag.keys() & {"defaultVariant", "targeting"}
        if rollback.apply and not any(may_give(flag[part], harmful) for part in parts):
            return NoChange(f"No rule in {self._path.name} serves the variation any more")

        rollback.authorize(edited_at, f"change the flag in {path.name}", rollback.target_title)
        for part in parts:
            rule = json.loads(json.dumps(flag[part]))  # a copy, because flags may share a rule through a YAML anchor
            flag[part] = replace_variants(rule, harmful, target)
        is_target_default = variant_name(flag.get("defaultVariant")) == target
        serves_only_target = is_target_default and gives_only(flag.get("targeting"), target)
        if serves_only_target and not rollback.may_restart:
            flag.pop("targeting", None)

        self._write(document, yaml)
        # Keep the earlier edit time, so that our own change does not count as someone else's restart.
        self._versions[key] = _FlagVersion(_canonical_definition(flag, document), edited_at)
        if serves_only_target:
            return f"Switched the flag to {rollback.target_title} in {self._path.name}"
        served = rollback.target_title if rollback.may_restart else target
        return f"Replaced {' and '.join(sorted(harmful))} by {served} in {self._path.name}"

    def _write(self, document: object, yaml: YAML) -> None:
        """Replace the file atomically, and keep a backup.

        Raises FlagServiceUnavailable if it changed since the read.
        """
        path = self._path.resolve()
        draft = path.with_name(f".{path.name}.{os.getpid()}.tmp")
        with draft.open("w", encoding="utf-8") as file:
            if self._is_yaml:
                yaml.dump(document, file)
            else:
                print(json.dumps(document, indent=2, ensure_ascii=False), file=file)
        shutil.copymode(path, draft)
        shutil.copy(path, f"{path}.{self._last_modified_at}.bak")
        if path.read_text(encoding="utf-8-sig") != self._last_read_text:
            draft.unlink()
            raise FlagServiceUnavailable(f"{self._path} has just been changed")
        draft.replace(path)


def _variants(flag: Any) -> list[dict[str, Any]]:  # noqa: ANN401 - JSON or YAML
    return [{"name": variant_name(name), "value": value} for name, value in flag["variants"].items()]


def _flags_by_key(flags: Any) -> list[tuple[str, Any]]:  # noqa: ANN401 - JSON or YAML
    """Return each key with its flag. `flags` is a map by key, or a list of flags that have a field `key`."""
    return [(flag.get("key"), flag) for flag in flags] if isinstance(flags, list) else [*flags.items()]


def _canonical_definition(flag: object, document: Any) -> str:  # noqa: ANN401 - JSON or YAML
    """Return a text that changes with the flag and the shared rules that it uses, but not with the file's layout."""
    text = json.dumps(flag, default=str)
    shared_rules = [rule for name, rule in document.get("$evaluators", {}).items() if json.dumps(name) in text]
    return json.dumps([json.loads(text), shared_rules], sort_keys=True, default=str)


def _find_flag(flags: Any, key: str, file_name: str) -> Any:  # noqa: ANN401 - JSON or YAML
    """Return the definition of the flag with this key. Raises RollbackRefused unless there is exactly one."""
    matches = [flag for name, flag in _flags_by_key(flags) if name == key]
    if not matches:
        raise RollbackRefused(f"{file_name} does not have this flag")
    if len(matches) > 1:
        raise RollbackRefused(
            f"{file_name} has this flag in {len(matches)} flag sets; change the affected flag by hand"
        )
    return matches[0]


def _modified_at(path: Path) -> Instant:
    """Return the file's modification time."""
    return path.stat().st_mtime_ns // 1000
