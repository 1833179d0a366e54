"""Stores the answers that `evidence signals ack` gives to the questions of readouts. Each answer is one file."""

from collections.abc import Iterable
from typing import Final

from pydantic import ValidationError

from contracts.errors import DamagedFile
from signals.store import Acknowledgement
from sinks.folders import Folder
from sinks.formats.flag_tags import flag_tag
from sinks.storage import Storage

_DIRECTORY: Final = f"{Folder.SIGNALS}/answers"
_SUFFIX: Final = ".answer"  # readers of signals skip it


class QuestionAnswer(Acknowledgement, frozen=True):
    """A person's word that what a readout has asked about counts as it is, for one experiment."""

    flag_key: str
    experiment_key: str | None
    subjects: tuple[str, ...]
    """Hashes of what the question was about, such as a customer's ID."""
    detail: str
    """What the readout had seen. `evidence forget` erases IDs in fields of this name."""


def write_answer(storage: Storage, answer: QuestionAnswer) -> None:
    name = f"{_prefix(answer.flag_key)}{answer.time:016d}_{answer.subjects[0]}{_SUFFIX}"
    storage.create_once(name, answer.model_dump_json().encode())


def answer_files(names: Iterable[str], flag_key: str) -> list[str]:
    """Return a flag's answers among the files that a `SignalStore` has listed, oldest first."""
    prefix = _prefix(flag_key)
    return sorted(name for name in names if name.startswith(prefix))


def read_answers(storage: Storage, names: Iterable[str], flag_key: str) -> list[QuestionAnswer]:
    """Return a flag's answers, oldest first. Raises DamagedFile."""
    answers = (_read(storage, name) for name in answer_files(names, flag_key))
    return [answer for answer in answers if answer.flag_key == flag_key]


def _prefix(flag_key: str) -> str:
    return f"{_DIRECTORY}/{flag_tag(flag_key)}_"


def _read(storage: Storage, name: str) -> QuestionAnswer:
    try:
        return QuestionAnswer.model_validate_json(storage.read(name))
    except ValidationError as error:
        raise DamagedFile(f"{name} was changed after it was written; delete it and answer again") from error
