"""Declares each top-level folder of a lake, once.

`evidence forget` follows this table. Tests compare the manual's layout with it, and fail if a process writes to a
folder that is not declared here. `tests/support/lake/folder_rules.py` says who writes each folder, and how a restore
recovers it.
"""

from enum import StrEnum
from typing import Literal, Self

UnitIds = Literal["never", "in_rows", "erased", "fixed", "mirrored", "cached", "derived", "in_journal"]
"""Whether a folder may hold a unit's ID, and what `evidence forget` does about it.

- `never`: no file has a unit's ID.
- `in_rows`: the files are rewritten without the unit's rows, in a checkpoint.
- `erased`: a pseudonym replaces the ID in the files' free text.
- `fixed`: the files must not change, so the command names them and exits 4.
- `mirrored`: the files repeat the flag service's rules, so an erased ID would return. The command exits 4.
- `cached`: the files are copies of other files, and are deleted if they have the ID.
- `derived`: the files are computed from rows, and may also name a unit's traces, so all of them are deleted.
- `in_journal`: the command finishes each journal's request, and then deletes the file.
"""


class Folder(StrEnum):
    """A top-level folder of a lake. A member is the folder's name, so `f"{Folder.STEPS}/a.json"` is `steps/a.json`."""

    unit_ids: UnitIds
    content: str

    def __new__(cls, name: str, unit_ids: UnitIds, content: str) -> Self:
        folder = str.__new__(cls, name)
        folder._value_ = name
        folder.unit_ids = unit_ids
        folder.content = content
        return folder

    MANIFESTS = "manifests", "never", "the files and offsets of each partition after each checkpoint"
    SEGMENTS = "segments", "in_rows", "open events, and the residue of closed windows"
    TABLES = "tables", "in_rows", "Parquet files by table and day, and their Delta logs"
    ARCHIVES = "archives", "never", "older entries of the lists in manifests"
    STAGING = "staging", "in_rows", "files of checkpoints in progress"
    GENERATIONS = "generations", "never", "one file per change of topics"
    CONTRACTS = "contracts", "fixed", "every version of each flag file"
    RELEASES = "releases", "never", "which version of each flag file is in use, and since when"
    RELEASE_INDEX = (
        "release-index",
        "never",
        "one empty file per entry of `releases/`, so that one listing shows them all",
    )
    PLANS = "plans", "fixed", "every version of each flag file with a release plan"
    STEPS = "steps", "erased", "each flag's log of release steps"
    STEP_READOUTS = "step-readouts", "erased", "the readout on which each release step was approved"
    READOUTS = "readouts", "derived", "the newest comparison of each flag whose readout is slow"
    WITHDRAWN = "withdrawn", "never", "markers for release plans that no worker has"
    RELEASE_CHECKS = "release-checks", "mirrored", "the split and the problems that the responder last found"
    GATES = "gates", "never", "recorded results of the offline gate"
    SIGNALS = "signals", "erased", "rollback signals, and their acknowledgements"
    RULE_PROGRESS = "rule-progress", "never", "how far the rollback rules are evaluated"
    COMPARISONS = "comparisons", "never", "what the comparisons with control have shown"
    ROUTE_HISTORIES = (
        "route-histories",
        "never",
        "what is usual: a summary of each variation's hours, and when the flag had no events",
    )
    RESPONSES = "responses", "erased", "what the responder did, and which notifications it sent"
    ROLLBACKS = "rollbacks", "erased", "the status of each rollback, for readouts"
    RESPONDERS = "responders", "never", "the responder's last sign of life"
    WORKERS = (
        "workers",
        "never",
        "each worker's report on its partitions, the relay and the rules; the retention periods; the confirmed time",
    )
    RELAY = "relay", "never", "counts of the relay's dead letters, and its offsets"
    BUNDLES = "bundles", "cached", "on a bucket, copies of `contracts/`, `releases/` and `steps/` in one file each"
    REPLAYS = "replays", "erased", "the history of replayed, dismissed and waived dead letters, and of corrections"
    IMPORTS = "imports", "erased", "the files, options and open questions of local imports"
    EXPORTS = "exports", "never", "the destination and the last sign of life of each export"
    FORGOTTEN = "forgotten", "never", "salted hashes of forgotten units"
    FORGETTING = "forgetting", "in_journal", "the journals of unfinished deletions"
