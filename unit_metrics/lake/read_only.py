"""Refuses statements that could write into the lake.

DuckDB 2.0 cannot open files read-only, and even a `SELECT` can write: `WITH x AS (COPY … TO 'file') FROM x`. So each
statement is parsed with DuckDB's own parser, and the target of every `COPY` in it is looked up on the disk. A query of
a lake in a bucket may write to local files only.

This protects from mistakes. Run untrusted statements as a user who may not write to the lake.
"""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import duckdb

from contracts.errors import EvidenceError
from sinks.storage import is_bucket
from sinks.storage.paths import exists, is_dir, is_file

_EXPLAIN: Final = re.compile(r"\s*EXPLAIN(\s+ANALYZE\b|\s*\([^()]*\))*", re.IGNORECASE)
_FILE_URL: Final = re.compile(r"file:(//(localhost)?)?(?=/)")
_END: Final = re.compile(r"\s*;\s*(--.*)?\s*$")

_RUNS_TEXT: Final = re.compile(r"query|json_execute_serialized_sql|\w*external_resource\w*", re.IGNORECASE)
"""Functions that run their argument as SQL or as a function."""

_FILE_NAME_OPTIONS: Final = frozenset({"filename_pattern", "file_extension"})
"""Options of COPY that become part of a path; with `../` in them the path is outside of the target."""


def lock_settings(connection: duckdb.DuckDBPyConnection) -> None:
    """Lock the settings of the connection: some of them name files that DuckDB writes."""
    connection.execute("SET python_enable_replacements = false")  # `FROM rows` must not read a Python variable
    connection.execute("SET lock_configuration = true")


def check_read_only(connection: duckdb.DuckDBPyConnection, sql: str, lake: str) -> None:
    """Raise EvidenceError unless the statement is a SELECT, an EXPLAIN or a COPY to a path outside the lake.

    Raises `duckdb.Error` for a statement that DuckDB cannot parse.
    """
    statements = connection.extract_statements(sql)
    if len(statements) != 1:
        raise EvidenceError(f"give one SQL statement, not {len(statements)}")
    text = statements[0].query
    if statements[0].type == duckdb.StatementType.EXPLAIN:
        text = text[_EXPLAIN.match(text).end() :]  # type: ignore[union-attr]
    if re.match(r"\s*COPY\b", text, re.IGNORECASE):
        text = "WITH copied AS (" + _END.sub("", text) + "\n) FROM copied"  # only a SELECT can be serialized
    serialized = connection.execute("SELECT json_serialize_sql(?)", [text]).fetchall()
    parsed = json.loads(serialized[0][0])
    if parsed["error"]:
        raise EvidenceError(
            "a query must be one SELECT, EXPLAIN or COPY … TO, and a PIVOT must list its values: ON column IN (…); "
            "for other statements, open the lake in Python with evidence_pipeline.sinks.views.connect"
        )
    for node in _nodes(parsed):
        if node.get("type") == "COPY_QUERY_NODE":
            _check_target(node["info"], lake)
        if _RUNS_TEXT.fullmatch(str(node.get("function_name"))):
            raise EvidenceError(f"{node['function_name']}() runs text as SQL, which cannot be checked; use plain SQL")


def _nodes(tree: object) -> Iterator[Mapping[str, Any]]:
    """Yield every object of a JSON value."""
    if isinstance(tree, dict):
        yield tree
        tree = list(tree.values())
    if isinstance(tree, list):
        for child in tree:
            yield from _nodes(child)


def _check_target(copy: Mapping[str, Any], lake: str) -> None:
    """Raise EvidenceError if a COPY writes into the lake, or to a place that is known only when it runs."""
    path = copy["file_path"]
    options = [*copy["options"], *copy["parsed_options"]]
    name_options = [option for option in options if option["key"].lower() in _FILE_NAME_OPTIONS]
    if not path or any("/" in json.dumps(option) or option in copy["parsed_options"] for option in name_options):
        raise EvidenceError("COPY … TO needs a path in quotes, and file name options without a /")
    path = _FILE_URL.sub("", path, 1)
    if is_bucket(lake):
        if "://" in path:
            raise EvidenceError(f"COPY … TO {path} might write into the lake's bucket; name a local file")
        return
    target = Path(path).expanduser().resolve()
    if _overlap(target, Path(lake).resolve()):
        raise EvidenceError(f"COPY … TO {path} would write into the lake; name a file somewhere else")
    if _has_links(target):
        raise EvidenceError(f"{path} has links, so writing to it may change files elsewhere; name a new file")


def _overlap(target: Path, lake: Path) -> bool:
    """Return whether either path contains the other. `samefile` handles bind mounts and disks that ignore case."""
    if any(exists(path) and path.samefile(lake) for path in (target, *target.parents)):
        return True
    return exists(target) and any(target.samefile(parent) for parent in lake.parents)


def _has_links(target: Path) -> bool:
    """Return whether writing to the target may change another file through a hard or symbolic link."""
    if is_dir(target):
        return any(path.is_symlink() for path in target.rglob("*"))
    return is_file(target) and target.stat().st_nlink > 1
