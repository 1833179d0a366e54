"""Who writes each folder of a lake, and how a restore recovers it."""

from typing import Final, Literal, NamedTuple

from sinks.folders import Folder

Writer = Literal[
    "worker", "respond", "release", "signals", "gate", "dlq", "correct", "forget", "topics", "import", "export"
]
"""A command of `evidence`. Commands that run a worker of their own, such as `import --local`, count as `worker` too."""

Recovery = Literal["topics", "automatic", "repeated", "copied"]
"""How a restored lake gets the files that were written after its backup.

- `topics`: workers rebuild them from the topics.
- `automatic`: they describe the present or are a cache, so their writer creates them again.
- `repeated`: they describe a change of the lake that the backup lacks, so a person runs the command again.
- `copied`: nothing can compute them again, so a restore copies them from the damaged lake.
"""


class FolderRules(NamedTuple):
    """What the manual says of a folder, and what the commands must keep to."""

    writers: tuple[Writer, ...]
    """The commands that create or delete files in it."""
    recovery: Recovery


FOLDER_RULES: Final = {
    Folder.MANIFESTS: FolderRules(("worker", "dlq", "forget", "topics"), "topics"),
    Folder.SEGMENTS: FolderRules(("worker", "dlq", "forget", "topics"), "topics"),
    Folder.TABLES: FolderRules(("worker", "dlq", "forget", "topics", "export"), "topics"),
    Folder.ARCHIVES: FolderRules(("worker", "dlq", "forget", "topics"), "topics"),
    Folder.STAGING: FolderRules(("worker", "dlq", "forget", "topics"), "topics"),
    Folder.GENERATIONS: FolderRules(("topics",), "repeated"),
    Folder.CONTRACTS: FolderRules(("worker", "gate"), "copied"),
    Folder.RELEASES: FolderRules(("worker",), "copied"),
    Folder.RELEASE_INDEX: FolderRules(("worker",), "automatic"),
    Folder.PLANS: FolderRules(("worker", "gate"), "copied"),
    Folder.STEPS: FolderRules(("respond", "release", "forget"), "copied"),
    Folder.STEP_READOUTS: FolderRules(("respond", "release", "forget"), "copied"),
    Folder.READOUTS: FolderRules(("respond", "forget"), "automatic"),
    Folder.WITHDRAWN: FolderRules(("worker",), "automatic"),
    Folder.RELEASE_CHECKS: FolderRules(("respond",), "automatic"),
    Folder.GATES: FolderRules(("gate",), "copied"),
    Folder.SIGNALS: FolderRules(("worker", "signals", "forget"), "copied"),
    Folder.RULE_PROGRESS: FolderRules(("worker",), "automatic"),
    Folder.COMPARISONS: FolderRules(("worker",), "topics"),
    Folder.ROUTE_HISTORIES: FolderRules(("worker",), "topics"),
    Folder.RESPONSES: FolderRules(("respond", "forget"), "copied"),
    Folder.ROLLBACKS: FolderRules(("respond", "forget"), "copied"),
    Folder.RESPONDERS: FolderRules(("respond",), "automatic"),
    Folder.WORKERS: FolderRules(("worker",), "automatic"),
    Folder.RELAY: FolderRules(("worker",), "topics"),
    Folder.BUNDLES: FolderRules(("worker", "forget"), "automatic"),
    Folder.REPLAYS: FolderRules(("dlq", "correct", "forget"), "copied"),
    Folder.IMPORTS: FolderRules(("import", "forget"), "repeated"),
    Folder.EXPORTS: FolderRules(("export",), "copied"),
    Folder.FORGOTTEN: FolderRules(("forget",), "repeated"),
    Folder.FORGETTING: FolderRules(("forget",), "repeated"),
}
