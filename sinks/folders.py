"""Declares each top-level folder of a lake, once.

`evidence forget` follows this table. Tests compare the manual's layout, restore steps and bucket permissions with it,
and fail if a process writes to a folder that is not declared here.
"""

from enum import StrEnum
from typing import Literal, NamedTuple, Self

Writer = Literal["worker", "respond", "release", "signals", "gate", "dlq", "forget", "topics", "import", "export"]
"""A command of `evidence`. Commands that run a worker of their own, such as `import --local`, count as `worker` too."""

UnitIds = Literal["never", "in_rows", "erased", "fixed", "mirrored", "cached", "derived", "in_journal"]
"""Whether a folder may hold a unit's ID, and what `evidence forget` does about it.

- `never`: no file has a unit's ID.
- `in_rows`: the files are rewritten without the unit's rows, in a checkpoint.
- `erased`: a pseudonym replaces the ID in the files' free text.
- `fixed`: the files must not change, so the command names them and exits 4.
- `mirrored`: the files repeat the flag service's rules, so an erased ID would return. The command exits 4.
- `cached`: the files are copies of other files, and are deleted if they have the ID.
- `derived`: the files are computed from rows, and may also name a unit's traces, so all of them are deleted.
- `in_journal`: the command deletes its own file when it ends.
"""

Recovery = Literal["topics", "automatic", "repeated", "copied"]
"""How a restored lake gets the files that were written after its backup.

- `topics`: workers rebuild them from the topics.
- `automatic`: they describe the present or are a cache, so their writer creates them again.
- `repeated`: they describe a change of the lake that the backup lacks, so a person runs the command again.
- `copied`: nothing can compute them again, so a restore copies them from the damaged lake.
"""


class _Declaration(NamedTuple):
    name: str
    content: str
    writers: tuple[Writer, ...]
    """The commands that create or delete files in it."""
    unit_ids: UnitIds
    recovery: Recovery


class Folder(StrEnum):
    """A top-level folder of a lake. A member is the folder's name, so `f"{Folder.STEPS}/a.json"` is `steps/a.json`."""

    declaration: _Declaration

    def __new__(cls, name: str, *fields: object) -> Self:
        folder = str.__new__(cls, name)
        folder._value_ = name
        folder.declaration = _Declaration._make([name, *fields])
        return folder

    MANIFESTS = _Declaration(
        "manifests",
        "the files and offsets of each partition after each checkpoint",
        writers=("worker", "dlq", "forget", "topics"),
        unit_ids="never",
        recovery="topics",
    )
    SEGMENTS = _Declaration(
        "segments",
        "open events, and the residue of closed windows",
        writers=("worker", "dlq", "forget", "topics"),
        unit_ids="in_rows",
        recovery="topics",
    )
    TABLES = _Declaration(
        "tables",
        "Parquet files by table and day, and their Delta logs",
        writers=("worker", "dlq", "forget", "topics", "export"),
        unit_ids="in_rows",
        recovery="topics",
    )
    ARCHIVES = _Declaration(
        "archives",
        "older entries of the lists in manifests",
        writers=("worker", "dlq", "forget", "topics"),
        unit_ids="never",
        recovery="topics",
    )
    STAGING = _Declaration(
        "staging",
        "files of checkpoints in progress",
        writers=("worker", "dlq", "forget", "topics"),
        unit_ids="in_rows",
        recovery="topics",
    )
    GENERATIONS = _Declaration(
        "generations", "one file per change of topics", writers=("topics",), unit_ids="never", recovery="repeated"
    )
    CONTRACTS = _Declaration(
        "contracts", "every version of each flag file", writers=("worker", "gate"), unit_ids="fixed", recovery="copied"
    )
    RELEASES = _Declaration(
        "releases",
        "which version of each flag file is in use, and since when",
        writers=("worker",),
        unit_ids="never",
        recovery="copied",
    )
    RELEASE_INDEX = _Declaration(
        "release-index",
        "one empty file per entry of `releases/`, so that one listing shows them all",
        writers=("worker",),
        unit_ids="never",
        recovery="automatic",
    )
    PLANS = _Declaration(
        "plans",
        "every version of each flag file with a release plan",
        writers=("worker", "gate"),
        unit_ids="fixed",
        recovery="copied",
    )
    STEPS = _Declaration(
        "steps",
        "each flag's log of release steps",
        writers=("respond", "release", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    STEP_READOUTS = _Declaration(
        "step-readouts",
        "the readout on which each release step was approved",
        writers=("respond", "release", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    READOUTS = _Declaration(
        "readouts",
        "the newest comparison of each flag whose readout is slow",
        writers=("respond", "forget"),
        unit_ids="derived",
        recovery="automatic",
    )
    WITHDRAWN = _Declaration(
        "withdrawn",
        "markers for release plans that no worker has",
        writers=("worker",),
        unit_ids="never",
        recovery="automatic",
    )
    RELEASE_CHECKS = _Declaration(
        "release-checks",
        "the split and the problems that the responder last found",
        writers=("respond",),
        unit_ids="mirrored",
        recovery="automatic",
    )
    GATES = _Declaration(
        "gates", "recorded results of the offline gate", writers=("gate",), unit_ids="never", recovery="copied"
    )
    SIGNALS = _Declaration(
        "signals",
        "rollback signals, and their acknowledgements",
        writers=("worker", "signals", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    RULE_PROGRESS = _Declaration(
        "rule-progress",
        "how far the rollback rules are evaluated",
        writers=("worker",),
        unit_ids="never",
        recovery="automatic",
    )
    COMPARISONS = _Declaration(
        "comparisons",
        "what the comparisons with control have shown",
        writers=("worker",),
        unit_ids="never",
        recovery="topics",
    )
    ROUTE_HISTORIES = _Declaration(
        "route-histories",
        "what is usual: a summary of each variation's hours, and when the flag had no events",
        writers=("worker",),
        unit_ids="never",
        recovery="topics",
    )
    RESPONSES = _Declaration(
        "responses",
        "what the responder did, and which notifications it sent",
        writers=("respond", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    ROLLBACKS = _Declaration(
        "rollbacks",
        "the status of each rollback, for readouts",
        writers=("respond", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    RESPONDERS = _Declaration(
        "responders", "the responder's last sign of life", writers=("respond",), unit_ids="never", recovery="automatic"
    )
    WORKERS = _Declaration(
        "workers",
        "each worker's report on its partitions, the relay and the rules; the retention periods; the confirmed time",
        writers=("worker",),
        unit_ids="never",
        recovery="automatic",
    )
    RELAY = _Declaration(
        "relay", "counts of the relay's dead letters", writers=("worker",), unit_ids="never", recovery="topics"
    )
    BUNDLES = _Declaration(
        "bundles",
        "on a bucket, copies of `contracts/`, `releases/` and `steps/` in one file each",
        writers=("worker", "forget"),
        unit_ids="cached",
        recovery="automatic",
    )
    REPLAYS = _Declaration(
        "replays",
        "the history of replayed, dismissed and waived dead letters",
        writers=("dlq", "forget"),
        unit_ids="erased",
        recovery="copied",
    )
    IMPORTS = _Declaration(
        "imports",
        "the files, options and open questions of local imports",
        writers=("import", "forget"),
        unit_ids="erased",
        recovery="repeated",
    )
    EXPORTS = _Declaration(
        "exports",
        "the destination and the last sign of life of each export",
        writers=("export",),
        unit_ids="never",
        recovery="copied",
    )
    FORGOTTEN = _Declaration(
        "forgotten", "salted hashes of forgotten units", writers=("forget",), unit_ids="never", recovery="repeated"
    )
    FORGETTING = _Declaration(
        "forgetting",
        "the journals of unfinished deletions",
        writers=("forget",),
        unit_ids="in_journal",
        recovery="repeated",
    )
