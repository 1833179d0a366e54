"""The errors that this software reports. Each message is one line that says what is wrong and how to fix it."""

from collections.abc import Sequence

from contracts.text.one_line import shorten
from contracts.wire.limits import MAX_MESSAGE_LENGTH


class EvidenceError(Exception):
    """The root of all errors that this software reports."""

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the message and the fields. By default, unpickling passes the message to a subclass's `__init__`."""
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(error_type: type[EvidenceError], args: tuple[object, ...]) -> EvidenceError:
    return error_type.__new__(error_type, *args)


class ContractError(EvidenceError):
    """A flag file or a source file is invalid.

    `file` is the path as given, `line` is 1-based (0 where unknown), `field` the dotted path of the field.
    """

    def __init__(self, file: str, line: int, field: str, problem: str) -> None:
        field = shorten(field, MAX_MESSAGE_LENGTH)
        problem = shorten(problem, MAX_MESSAGE_LENGTH)
        self.file = file
        self.line = line
        self.field = field
        self.problem = problem
        super().__init__(f"{file}:{line}: {field}: {problem}")


class SettingsError(EvidenceError):
    """A setting is unknown or has a wrong value."""


class UnknownFlag(EvidenceError):
    """The lake has no such flag."""


class UnknownExperiment(EvidenceError):
    """A flag has never had an experiment with this key."""


class UnknownUnit(EvidenceError):
    """The lake has no record of such a unit."""

    def __init__(self, problem: str, similar_ids: Sequence[str] = ()) -> None:
        super().__init__(problem, similar_ids)
        self.problem = problem
        self.similar_ids = similar_ids

    def __str__(self) -> str:
        suggestions = ", ".join(map(repr, self.similar_ids))
        return f"{self.problem}; similar IDs: {suggestions}" if suggestions else self.problem


class LakeError(EvidenceError):
    """The lake differs from what its manifests say."""


class DamagedFile(LakeError):
    """A file of the lake is missing, truncated or changed."""


class FilesReplaced(LakeError):
    """A compaction replaced files while they were read: read again."""


class WrongLake(LakeError):
    """The group, the topics or the lake do not belong together."""


class Fenced(LakeError):
    """Another writer has committed to this partition, so the current writer must stop publishing."""


class UnreadableTable(EvidenceError):
    """A user's file is missing, lacks a column, or has invalid or ambiguous values."""


class StorageUnavailable(EvidenceError):
    """The storage cannot be read or written."""


class TemporaryFilesFailed(StorageUnavailable):
    """The temporary directory cannot be written."""

    def __init__(self, why: str) -> None:
        super().__init__(f"cannot write temporary files: {why}; free disk space, or set TMPDIR to a larger disk")


class ClusterUnavailable(StorageUnavailable):
    """The Dask cluster that reads the lake cannot be reached, or has no workers. This counts as a storage outage."""


class RegistryUnavailable(EvidenceError):
    """The schema registry cannot be reached, or refuses this user."""


class OutOfMemory(EvidenceError):
    """A unit or a task has more events than fit into memory."""


class ReadoutAborted(EvidenceError):
    """The process of a readout has died, or was killed because it needed too much memory, disk or time."""


class KafkaError(EvidenceError):
    """The Kafka cluster refuses a request, or cannot be reached."""


class KafkaUnavailable(KafkaError):
    """No broker answers."""


class TlsFailure(KafkaUnavailable):
    """A broker answers, but the TLS handshake fails."""

    def __init__(self, brokers: str, why: str) -> None:
        super().__init__(
            f"the TLS handshake with {brokers} failed ({why}); check EVIDENCE_KAFKA_SSL_CA, EVIDENCE_KAFKA_SSL_CERT, "
            "and that the broker's certificate has this host name"
        )


class LoginRefused(KafkaUnavailable):
    """A broker or the provider of its tokens answers, but refuses the credentials."""


class NotPermitted(KafkaError):
    """The cluster's authorizer refuses a request."""


class GroupNotPermitted(NotPermitted, KafkaUnavailable):
    """The user may not describe a consumer group. Commands exit as if Kafka were unreachable."""


class OffsetsLost(KafkaError):
    """The next offsets to read are no longer in the topic."""


class TopicsUnfit(KafkaError):
    """Topics are missing, have unequal partition counts, were recreated, or have a batch that cannot be unpacked."""


class SharedTopics(TopicsUnfit):
    """A new lake would copy misplaced records within topics that other consumer groups read."""


def as_disk_full_error(error: BaseException) -> StorageUnavailable | None:
    """Return the error to report if a library's error means a full disk. The lake's storage reports its own errors."""
    signs = ("No space left on device", "Disk quota exceeded", "max_temp_directory_size", "No usable temporary")
    if any(sign in str(error) for sign in signs):
        return StorageUnavailable("No space left on device; free space for the output, or set TMPDIR to a larger disk")
    return None
