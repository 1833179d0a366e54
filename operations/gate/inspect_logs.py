"""Reads the logs of Inspect: JSON, or its default format `.eval`, a ZIP file. Each log has the results of one model."""

import json
import re
import struct
from collections.abc import Iterator, Mapping
from compression import zstd
from contextlib import closing, suppress
from itertools import islice, takewhile
from typing import Any, BinaryIO, Final, NamedTuple
from zipfile import ZIP_ZSTANDARD, BadZipFile, ZipFile, ZipInfo

from contracts.errors import UnreadableTable
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from readout.format import finite_or_none
from unit_metrics.files.json_rows import flatten, is_json
from unit_metrics.files.listing import DataFile
from unit_metrics.files.sheets import find_column
from unit_metrics.files.text import cite, read_pieces

Json = Mapping[str, Any]

_LOG_START: Final = re.compile(r'\s*\{\s*("\w+":\s*[^{,]+,\s*)*"eval":\s*\{[^\x00]*?"task":')
_GRADES: Final = {"c": 1.0, "p": 0.5, "i": 0.0, "n": 0.0, "yes": 1.0, "true": 1.0, "no": 0.0, "false": 0.0}
_USAGE: Final = {"cost": "total_cost", **{name: name for name in ("input_tokens", "output_tokens", "total_tokens")}}
_JUDGE_ROLE: Final = re.compile("grad|judg|scor", re.IGNORECASE)
_ENTRY_HEADER: Final = struct.Struct("<26xHH")  # ends with the lengths of two fields that precede the data


class _Sample(NamedTuple):
    """One result without its transcript. Inspect calls a case a "sample", and each repeat of it an "epoch"."""

    cells: Mapping[str, str | None]
    values: Json
    has_error: bool = False


def is_inspect_log(file: DataFile) -> bool:
    """Return whether a file is a log of Inspect: an `.eval` file, or JSON that begins like such a log."""
    if file.name.endswith(".eval"):
        return True
    if not is_json(file):
        return False
    with closing(read_pieces(file)) as pieces:
        return bool(_LOG_START.match("".join(islice(pieces, 2))))


def read_log(file: DataFile, columns: EvaluationColumns) -> list[EvaluationAnswer]:
    """Return an answer for each planned repeat of each case in an Inspect log. Raises UnreadableTable."""
    try:
        if file.name.endswith(".eval"):
            task, samples = _read_archive(file)
        else:
            log = json.loads("".join(read_pieces(file)))
            task = log["eval"]
            samples = [_read_sample(task, sample) for sample in log["samples"]]
        return [*_answers(file.name, task, samples, columns)]
    except (BadZipFile, zstd.ZstdError, AttributeError, LookupError, TypeError, ValueError) as error:
        problem = f"{file.name} is not a complete log of Inspect ({type(error).__name__})"
        raise UnreadableTable(f"{problem}; let the evaluation finish, and log its samples") from None


def _answers(file: str, task: Json, logged: list[_Sample], columns: EvaluationColumns) -> Iterator[EvaluationAnswer]:
    """Yield an answer for each sample that --where selects. A planned sample that was not logged has no scores.

    `task` is the log's header. Raises UnreadableTable if the log lacks a score that the gate needs.
    """
    samples = _with_planned_samples(task, logged)
    logged_scores = sorted({name for sample in samples for name in sample.values})
    for name, source in columns.scores.items():
        if logged_scores and source not in logged_scores:
            fix = f"add --score {name}=NAME with one of: {', '.join(logged_scores)}"
            raise UnreadableTable(f"{file} has no score {cite(source)}; {fix}")

    titles = sorted({title for sample in samples for title in sample.cells})
    # If the log lacks the columns of --case or --variation, use Inspect's own: task and ID, and the model.
    case_titles = columns.case if {*columns.case} <= {*titles} else ("task", "id")
    label_title = columns.variation if columns.variation in titles else "model"
    conditions = [(titles[find_column(file, condition.field, titles)], condition) for condition in columns.where]
    for cells, values, has_error in samples:
        if all(condition.matches(cells.get(title)) for title, condition in conditions):
            case = "/".join(str(cells.get(title, cells["id"])) for title in case_titles)
            scores = {name: _parse_score(file, source, values.get(source)) for name, source in columns.scores.items()}
            # Samples of the same case must have the same task and input. Their hashes are enough to check that.
            details = {title: hash(cells[title]) for title in ("task", "input") if title in cells}
            yield EvaluationAnswer(case, cells.get(str(label_title)), scores, has_error, details)


def _with_planned_samples(task: Json, logged: list[_Sample]) -> list[_Sample]:
    """Return one sample for each case and epoch: the logged sample, or else an empty one if it was planned."""
    epoch_count = task.get("config", {}).get("epochs") or 1
    samples = []
    for case in task.get("dataset", {}).get("sample_ids") or ():
        samples += [_read_sample(task, {"id": case, "epoch": epoch}) for epoch in range(1, epoch_count + 1)]
    samples += logged
    # A logged sample comes later in the list, and so replaces its planned sample.
    last_by_key = {(sample.cells["id"], sample.cells["epoch"]): sample for sample in samples}
    return list(last_by_key.values())


def _read_sample(task: Json, sample: Json) -> _Sample:
    """Reduce a logged sample to its identifying cells, its numeric values, and whether it had an error."""
    fields = {name: sample.get(name) for name in ("id", "epoch", "input", "metadata")}
    if isinstance(fields["input"], list):  # messages have random IDs
        fields["input"] = [message.get("content") for message in fields["input"]]
    cells = flatten(fields | {"task": task["task"], "model": task["model"]})

    has_error = bool(sample.get("error"))
    was_aborted = has_error and not sample.get("scores")  # its time and cost would be misleading
    return _Sample(cells, {} if was_aborted else _sample_values(task, sample), has_error)


def _usage(task: Json, sample: Json, field: str) -> float | None:
    """Return the tokens or the cost of answering a case, without the model calls that scored the answer.

    If the log has no transcript of the calls, use its totals for the evaluated model.
    """
    from_transcript = _usage_in_transcript(sample, field)
    return _usage_in_totals(task, sample, field) if from_transcript is None else from_transcript


def _usage_in_transcript(sample: Json, field: str) -> float | None:
    """Add up a usage field over the model calls before scoring began; None if the transcript does not show that."""
    events = sample.get("events") or []
    before_scoring = [*takewhile(lambda event: event.get("type") not in {"scorers", "scorer"}, events)]
    usages = [event.get("output", {}).get("usage") for event in before_scoring if event.get("event") == "model"]
    amounts = [usage.get(field) for usage in usages if usage]
    has_scoring = len(before_scoring) < len(events)
    return float(sum(amounts)) if has_scoring and amounts and None not in amounts else None


def _usage_in_totals(task: Json, sample: Json, field: str) -> float | None:
    """Return the evaluated model's total, minus its work as a judge, plus other models' part in answering."""
    amount = (sample.get("model_usage") or {}).get(task["model"], {}).get(field)
    if amount is None:
        return None
    for role, usage in (sample.get("role_usage") or {}).items():
        model = (task.get("model_roles") or {}).get(role, {}).get("model")
        # `amount` includes this role's usage if the role runs the evaluated model, or if only one model ran.
        is_in_total = model == task["model"] or len(sample["model_usage"]) == 1
        is_judge = _JUDGE_ROLE.search(role)
        if is_judge and is_in_total:
            amount -= usage.get(field) or 0
        elif not is_judge and not is_in_total:
            amount += usage.get(field) or 0
    return float(amount)


def _sample_values(task: Json, sample: Json) -> dict[str, object]:
    """Return a sample's times, usage and scores. If a scorer has several values, they are named `scorer.key`."""
    values = {name: sample[name] for name in ("total_time", "working_time") if name in sample}
    for name, field in _USAGE.items():
        if (amount := _usage(task, sample, field)) is not None:
            values[name] = amount
    for scorer, score in (sample.get("scores") or {}).items():
        if isinstance(score["value"], dict):
            values |= {f"{scorer}.{key}": value for key, value in score["value"].items()}
        else:
            values[scorer] = score["value"]
    return values


def _parse_score(file: str, score: str, value: object) -> float | None:
    """Return a score as a number. Inspect's grades are C = 1, P = 0.5, and I or N = 0. Raises UnreadableTable."""
    if value is None:
        return None
    text = str(value).lower()
    with suppress(ValueError):
        return finite_or_none(float(_GRADES.get(text, text)))
    raise UnreadableTable(f"{file}: the score {cite(score)} has the value {cite(value)}; use a number, or C, P, I or N")


def _read_archive(file: DataFile) -> tuple[Json, list[_Sample]]:
    """Return the header and the samples of an `.eval` file."""
    with file.open() as stream, ZipFile(stream) as archive:
        task = _read_entry(stream, archive, archive.getinfo("header.json"))["eval"]
        entries = [entry for entry in archive.infolist() if re.fullmatch(r"samples/.+\.json", entry.filename)]
        return task, [_read_sample(task, _read_entry(stream, archive, entry)) for entry in entries]


def _read_entry(stream: BinaryIO, archive: ZipFile, entry: ZipInfo) -> Json:
    """Return the JSON of a ZIP entry. Inspect writes a large one in several Zstandard frames; `zipfile` reads one."""
    if entry.compress_type != ZIP_ZSTANDARD:
        return dict(json.loads(archive.read(entry)))
    stream.seek(entry.header_offset)
    name_length, extra_length = _ENTRY_HEADER.unpack(stream.read(_ENTRY_HEADER.size))
    stream.read(name_length + extra_length)  # skips to the data
    return dict(json.loads(zstd.decompress(stream.read(entry.compress_size))))
