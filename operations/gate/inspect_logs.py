"""Reads the logs of Inspect: JSON, or its default format `.eval`, a ZIP file. Each log has the results of one model."""

import json
import re
import struct
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import islice
from typing import Any, BinaryIO, Final
from zipfile import BadZipFile, ZipFile, ZipInfo

import cramjam

from contracts.errors import UnreadableTable
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from unit_metrics.files.json_rows import is_json
from unit_metrics.files.listing import DataFile
from unit_metrics.files.text import cite, read_pieces

Json = Mapping[str, Any]

_LOG_START: Final = re.compile(r'\s*\{\s*("\w+":\s*[^{,]+,\s*)*"eval":\s*\{[^\x00]*?"task":')
_GRADES: Final = {"c": 1.0, "p": 0.5, "i": 0.0, "n": 0.0, "yes": 1.0, "true": 1.0, "no": 0.0, "false": 0.0}
_USAGE: Final = {"cost": "total_cost", **{name: name for name in ("input_tokens", "output_tokens", "total_tokens")}}
_SAMPLE_FIELDS: Final = ("id", "epoch", "scores", "error", "model_usage", "total_time", "working_time")
_ZSTANDARD: Final = 93  # a compression method of ZIP, which Python reads from 3.14 on
_ENTRY_HEADER: Final = struct.Struct("<26xHH")  # ends with the lengths of two fields that precede the data


def is_inspect_log(file: DataFile) -> bool:
    if file.name.endswith(".eval"):
        return True
    if not is_json(file):
        return False
    with closing(read_pieces(file)) as pieces:
        return bool(_LOG_START.match("".join(islice(pieces, 2))))


def read_log(file: DataFile, columns: EvaluationColumns) -> list[EvaluationAnswer]:
    """Return an answer for each planned sample and epoch. Raises UnreadableTable."""
    try:
        log = _read_archive(file) if file.name.endswith(".eval") else json.loads("".join(read_pieces(file)))
        return [*_answers(file.name, log, columns)]
    except (BadZipFile, cramjam.DecompressionError, LookupError, TypeError, ValueError) as error:
        problem = f"{file.name} is not a complete log of Inspect ({type(error).__name__})"
        raise UnreadableTable(f"{problem}; let the evaluation finish, and log its samples") from None


def _answers(file: str, log: Json, columns: EvaluationColumns) -> Iterator[EvaluationAnswer]:
    task = log["eval"]
    epochs = range(1, (task.get("config", {}).get("epochs") or 1) + 1)
    planned = task.get("dataset", {}).get("sample_ids") or ()
    values: dict[tuple[str, int], Json] = {(str(case), epoch): {} for case in planned for epoch in epochs}
    for sample in log["samples"]:
        values[str(sample["id"]), sample["epoch"]] = {} if sample.get("error") else _values(sample)

    known = sorted({name for sample in values.values() for name in sample})
    for name, source in columns.scores.items():
        if known and source not in known:
            fix = f"add --score {name}=NAME with one of: {', '.join(known)}"
            raise UnreadableTable(f"{file} has no score {cite(source)}; {fix}")

    for (case, _), sample in values.items():
        scores = {name: _parse_score(file, source, sample.get(source)) for name, source in columns.scores.items()}
        yield EvaluationAnswer(f"{task['task']}/{case}", task["model"], scores)


def _values(sample: Json) -> dict[str, object]:
    """Return a sample's times, usage and scores. If a scorer has several values, they are named `scorer.key`."""
    values = {name: sample[name] for name in ("total_time", "working_time") if name in sample}
    for name, field in _USAGE.items():
        amounts = [usage.get(field) for usage in (sample.get("model_usage") or {}).values()]
        if amounts and None not in amounts:
            values[name] = sum(amounts)
    for scorer, score in (sample.get("scores") or {}).items():
        if isinstance(score["value"], dict):
            values |= {f"{scorer}.{key}": value for key, value in score["value"].items()}
        else:
            values[scorer] = score["value"]
    return values


def _parse_score(file: str, score: str, value: object) -> float | None:
    if value is None:
        return None
    text = str(value).lower()
    with suppress(ValueError):
        return float(_GRADES.get(text, text))
    raise UnreadableTable(f"{file}: the score {cite(score)} has the value {cite(value)}; use a number, or C, P, I or N")


def _read_archive(file: DataFile) -> Json:
    with file.open() as stream, ZipFile(stream) as archive:
        header = _read_entry(stream, archive, archive.getinfo("header.json"))
        entries = [entry for entry in archive.infolist() if re.fullmatch(r"samples/.+\.json", entry.filename)]
        samples = (_read_entry(stream, archive, entry) for entry in entries)
        return {
            **header,
            "samples": [{name: sample[name] for name in _SAMPLE_FIELDS if name in sample} for sample in samples],
        }


def _read_entry(stream: BinaryIO, archive: ZipFile, entry: ZipInfo) -> Json:
    if entry.compress_type != _ZSTANDARD:
        return dict(json.loads(archive.read(entry)))
    stream.seek(entry.header_offset)
    stream.read(sum(_ENTRY_HEADER.unpack(stream.read(_ENTRY_HEADER.size))))
    return dict(json.loads(bytes(cramjam.zstd.decompress(stream.read(entry.compress_size)))))
