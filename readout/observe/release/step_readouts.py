"""Keeps the readout on which a step of a release was approved, so that the evidence outlasts the events.

Each step has at most one file, with the JSON of `evidence readout --json`. It names no unit and no trace.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from contracts.errors import DamagedFile
from contracts.releases.steps import Step
from contracts.releases.summaries import ReleaseSummary
from contracts.times import to_microseconds
from readout.result import BaseReadout, FullReadout
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import DAMAGED_FILE_FIX, Storage, parallel_map

_SENTENCE_FIELDS: Final = frozenset({"notes", "text", "problem"})
_QUOTED: Final = re.compile(r"""(?<!\w)(['"])(?:\\.|(?!\1)[^\\])*\1""")
"""Sentences quote each ID as `repr` does, as in "the unit 'u17' has 40% of the calls"."""


def keep_readout(storage: Storage, step: Step, readout: BaseReadout) -> None:
    """Store a step's readout, unless the step has a readout already, or the readout is about another release."""
    if readout.experiment_key != step.experiment_key:
        return

    # The log has the steps, and the other parts describe only the moment.
    readout = replace(readout, release=None, ended=None, experiments=())
    readout = replace(readout, right_now=None, before_rollback=None, protection=None)
    if isinstance(readout, FullReadout):
        readout = replace(readout, traces=())
    content = _without_ids(msgspec.to_builtins(readout), field="")
    storage.create_once(_file_name(step), msgspec.json.encode(content))


def read_kept_readout(storage: Storage, step: Step) -> BaseReadout | None:
    """Return the readout of a step; None if the step has none. Raises DamagedFile."""
    name = _file_name(step)
    try:
        content = msgspec.json.decode(storage.read(name), type=dict[str, Any])
        return msgspec.convert(content, FullReadout if "metrics" in content else BaseReadout)
    except FileNotFoundError:
        return None
    except ValueError as error:  # msgspec's errors, and UnicodeDecodeError
        raise DamagedFile(f"{name} was changed after it was written; {DAMAGED_FILE_FIX}") from error


def read_release_readouts(storage: Storage, releases: Sequence[ReleaseSummary]) -> list[FullReadout | None]:
    """Return for each release the readout of its deciding step, or else of its last step that has figures."""
    directories = {_directory_of(release.steps[0]) for release in releases}
    stored = {*storage.list(*directories)}

    def read(release: ReleaseSummary) -> FullReadout | None:
        for step in [release.deciding_step, *reversed(release.steps)]:
            if step is None or _file_name(step) not in stored:
                continue
            readout = read_kept_readout(storage, step)
            if isinstance(readout, FullReadout):
                return readout
        return None

    return parallel_map(read, releases)


def _directory_of(step: Step) -> str:
    return f"{Folder.STEP_READOUTS}/{log_id(step.flag_key)}"


def _file_name(step: Step) -> str:
    """Return the name of a step's file. It has the time, since two approvals may compete for one number."""
    return f"{_directory_of(step)}/{step.number:06d}-{to_microseconds(step.approved_at)}.json"


def _without_ids(node: object, field: str) -> object:
    """Return a part of a readout's JSON without the texts that its sentences quote."""
    match node:
        case dict():
            return {key: _without_ids(value, key) for key, value in node.items()}
        case list() | tuple():
            return [_without_ids(element, field) for element in node]
        case str() if field in _SENTENCE_FIELDS:
            return _QUOTED.sub("'…'", node)
        case _:
            return node
