"""`evidence contracts`: checks flag files and source files, compares flag files, and prints JSON Schemas."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from cli.console import ExitCode, JsonOption, print_result
from contracts.durations import DAY
from contracts.errors import ContractError, EvidenceError, KafkaError, SettingsError, UnreadableTable
from contracts.flag_files.changes import ChangeEffect, ContractChange, changes
from contracts.flag_files.checklist import RULES, Severity, find_violations, secret_lines
from contracts.flag_files.reader import read_flag_file
from contracts.flags import Contract, ContractBook, Metric, contract_of
from contracts.releases.planned_flags import PlannedFlag
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from contracts.yaml.lines import read_yaml
from operations.schemas import event_schema, flag_file_schema, source_file_schema, unassigned_request_schema
from operations.source_directory import source_texts
from operations.source_files.fields import Texts, check_sources, is_source_file
from pipeline.flag_files.directory import FlagFiles, find_nested_files, load_contracts, read_flag_files, read_flag_texts
from runtime.settings import Settings, load
from signals.signal import Signal
from sinks.storage.paths import exists

contracts_app = typer.Typer(
    help="Check and compare flag files, print JSON Schemas.", no_args_is_help=True, add_completion=False
)

AsOf = Annotated[str | None, typer.Option("--as-of", metavar="DATE", help="Check as of this date; default: today.")]

_EFFECT_NAMES: Final[Mapping[ChangeEffect, str]] = {
    "breaking": "breaking",
    "epoch": "new epoch",
    "additive": "additive",
}
_EFFECT_MEANINGS: Final[Mapping[ChangeEffect, str]] = {
    "breaking": ": events that services send will be rejected, or names that queries use will disappear",
    "epoch": ": your own queries must not pool facts from before and after the change",
}
_SECRET: Final = "looks like a key, a token or a password; remove it, and rotate the secret"  # noqa: S105 - a message
_FLAG_BLOCK: Final = re.compile(r'^flag:|"flag":', re.MULTILINE)
_EPOCH: Final = date(1970, 1, 1)


@dataclass(frozen=True, slots=True)
class RuleFinding:
    """A violation of a rule. `line` starts at 1, or is 0 if unknown. `field` is a dotted path, and may be empty."""

    rule: str
    severity: Severity
    file: str  # the name of the file or topic that violates the rule
    line: int
    field: str
    message: str


@contracts_app.command("check")
def check(
    paths: Annotated[
        list[Path] | None,
        typer.Argument(
            help="Flag files, source files, or directories of them; default: EVIDENCE_FLAGS and EVIDENCE_SOURCES.",
            show_default=False,
        ),
    ] = None,
    kafka: Annotated[bool, typer.Option("--kafka", help="Check the topics, too.")] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Exit 1 for warnings, too.")] = False,
    as_of: AsOf = None,
    as_json: JsonOption = False,
) -> None:
    """Check flag files and source files. Exits 1 for errors; docs/flag-fields.md explains each rule."""
    files, sources = _files_at(paths) if paths else _configured_files(load())
    findings, contracts = check_files(files, _parse_date(as_of))
    findings += _subfolder_findings(paths or [load().flags], checked=[*files, *sources])
    with suppress(SettingsError):  # files can be checked without valid settings
        outlasting = FlagFiles(ContractBook(contracts)).within_retention(load().retention_problem).errors
        findings += map(_finding_from_error, outlasting)
    if sources:
        findings += source_findings(sources, load())
    if any(part.table for contract in contracts for metric in contract.all_metrics for part in metric.parts):
        findings += table_findings(contracts, load().lake)
    unavailable: KafkaError | None = None
    if kafka:
        try:
            findings += topic_findings(load(), contracts)
            findings += missing_source_topics(load(), sources)
        except KafkaError as error:
            unavailable = error
    print_result(
        json.dumps([asdict(finding) for finding in findings])
        if as_json
        else _format_findings(findings, len(files) + len(sources))
    )
    if unavailable is not None:
        raise unavailable
    failing = {"error", "warning"} if strict else {"error"}
    if any(finding.severity in failing for finding in findings):
        raise typer.Exit(ExitCode.WRONG)


@contracts_app.command("diff")
def diff(
    old: Annotated[Path, typer.Argument(help="The old flag file, or a directory of them.")],
    new: Annotated[Path, typer.Argument(help="The new flag file, or a directory of them.")],
    fail_on: Annotated[
        Literal["epoch", "restart", "breaking"] | None,
        typer.Option(help="Exit 1 if a change has this effect, or a worse one. A ramp or exclusion is no restart."),
    ] = None,
    as_of: AsOf = None,
    as_json: JsonOption = False,
) -> None:
    """Show what changed, and whether it breaks something, begins a new epoch of facts, or has no effect."""
    end_of_day = ((_parse_date(as_of) - _EPOCH).days + 1) * DAY - 1
    before = load_contracts(old, may_be_empty=True)
    differences = changes(before, load_contracts(new, may_be_empty=True), end_of_day, _read_endings(before))
    print_result(json.dumps([asdict(change) for change in differences]) if as_json else _format_changes(differences))
    if fail_on is not None and any(_has_effect(change, fail_on) for change in differences):
        raise typer.Exit(ExitCode.WRONG)


def _read_endings(files: ContractBook) -> dict[str, bool]:
    """Return whether each release plan has ended, for the flags whose steps are in a lake that can be read."""
    plans = [file for file in files if file.plan]
    if not plans:
        return {}
    from sinks.committing.contract_store import ContractStore  # noqa: PLC0415 - other checks start without these
    from sinks.storage import open_storage  # noqa: PLC0415

    try:
        steps = ContractStore(open_storage(load().lake)).steps
        flags = [PlannedFlag(file, steps.read(file.flag_key)) for file in plans]
    except EvidenceError:  # CI need not have access to the lake
        return {}
    return {flag.file.flag_key: flag.winner is not None for flag in flags if flag.records}


def _has_effect(change: ContractChange, effect: Literal["epoch", "restart", "breaking"]) -> bool:
    """Return whether a change has this effect, or a worse one."""
    at_least_breaking = change.effect == "breaking"
    at_least_restart = at_least_breaking or change.restarts
    at_least_epoch = at_least_restart or change.effect == "epoch"
    return {"breaking": at_least_breaking, "restart": at_least_restart, "epoch": at_least_epoch}[effect]


@contracts_app.command("schema")
def schema(
    name: Annotated[
        Literal["exposure", "outcome", "guardrail", "unassigned-request", "flag-file", "source-file", "signal"],
        typer.Argument(help="The schema to print."),
    ],
    any_flag: Annotated[
        bool, typer.Option("--any-flag", help="Accept events of any flag, without reading flag files.")
    ] = False,
) -> None:
    """Print the JSON Schema of an event, a flag file, a source file or a rollback signal.

    Schemas of events accept the flags, experiments and variations of the flag files in EVIDENCE_FLAGS.
    """
    if name == "flag-file":
        document = flag_file_schema()
    elif name == "source-file":
        document = source_file_schema()
    elif name == "unassigned-request":
        document = unassigned_request_schema()
    elif name == "signal":
        document = Signal.json_schema()
    else:
        document = event_schema(name, None if any_flag else read_flag_files(load().flags).usable_contracts())
    print_result(json.dumps(document, indent=2, ensure_ascii=False))


def _format_changes(differences: Sequence[ContractChange]) -> str:
    """Return a line for each change, safe for a terminal, and a count for each effect with its meaning."""
    lines = [
        safe_text(f"{change.file}:{change.line}: {_EFFECT_NAMES[change.effect]}: {change.field}: {change.what}")
        for change in differences
    ]
    for effect, name in _EFFECT_NAMES.items():
        if count := sum(change.effect == effect for change in differences):
            lines.append(f"{count} {name}{_EFFECT_MEANINGS.get(effect, '')}")
    if restarting := [change.field for change in differences if change.restarts]:
        lines.append(safe_text(f"a comparison restarts, and its units so far stop counting: {', '.join(restarting)}"))
    elif any(change.field == "experiment.key" and change.effect == "epoch" for change in differences):
        lines.append("a new comparison begins, without earlier units; the last release keeps its results")
    elif {change.effect for change in differences} - {"additive"} == {"epoch"}:
        lines.append("no comparison restarts: the readout keeps its results")
    return "\n".join(lines or ["no changes"])


def _parse_date(text: str | None) -> date:
    if text is None:
        return datetime.now(UTC).date()
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise SettingsError(f"--as-of {text[:64]}: is not a date; write it as 2026-06-07") from None


def _files_at(paths: Sequence[Path]) -> tuple[Texts, Texts]:
    """Return the flag files at these paths, and the source files."""
    texts = read_flag_texts(paths)
    sources = {file: text for file, text in texts.items() if isinstance(text, str) and is_source_file(text)}
    return {file: text for file, text in texts.items() if file not in sources}, sources


def _configured_files(settings: Settings) -> tuple[Texts, Texts]:
    """Return the configured flag files and source files. It is enough if files of either kind exist."""
    sources = source_texts(settings)
    if sources and not exists(settings.flags):
        return {}, sources
    return read_flag_texts([settings.flags], may_be_empty=bool(sources)), sources


def _subfolder_findings(directories: Iterable[Path], checked: Iterable[str]) -> Iterator[RuleFinding]:
    """Yield a note for each flag file in a subfolder, unless it was checked, perhaps through a link."""
    known = {*map(os.path.realpath, checked)}
    for directory in directories:
        for file, text in read_flag_texts(find_nested_files(directory), may_be_empty=True).items():
            if os.path.realpath(file) not in known and _FLAG_BLOCK.search(str(text)):
                yield _finding("subfolder", file, 0, "", f"workers do not read subfolders; move it to {directory}")


def source_findings(sources: Texts, settings: Settings) -> Iterator[RuleFinding]:
    yield from map(_finding_from_error, check_sources(sources, settings.topics)[1])
    for file, text in sources.items():
        for line in secret_lines(text) if isinstance(text, str) else ():
            yield _finding("secret", file, line, "", _SECRET)


def missing_source_topics(settings: Settings, sources: Texts) -> Iterator[RuleFinding]:
    """Yield a finding for each source topic that does not exist. Raises KafkaError if no broker answers."""
    from runtime.kafka.topics import await_brokers, offsets_of  # noqa: PLC0415 - loads the Kafka client

    for file, source in check_sources(sources, settings.topics)[0].items():
        existing = offsets_of(await_brokers(settings.librdkafka()), source.topics)
        for topic in sorted({*source.topics} - existing.keys()):
            yield RuleFinding("topics", "error", file, 0, "topic", f"{topic} does not exist; correct its name")


def check_files(files: Mapping[str, str | ContractError], today: date) -> tuple[list[RuleFinding], list[Contract]]:
    """Return the findings, sorted by file and line, and a contract for the valid part of each flag file.

    `files` maps each file name to its text, or to the error from reading it.
    """
    findings: list[RuleFinding] = []
    contracts: list[Contract] = []
    for file, text in files.items():
        if isinstance(text, ContractError):
            findings.append(_finding_from_error(text))
            continue
        findings += [_finding("secret", file, line, "", _SECRET) for line in secret_lines(text)]
        try:
            contract, file_findings = _check_file(text, file, today)
            findings += file_findings
            if contract is not None:
                ContractBook([*contracts, contract])  # raises an error if two files define the same flag or experiment
                contracts.append(contract)
        except ContractError as error:
            findings.append(_finding_from_error(error))
    return sorted(findings, key=lambda finding: (finding.file, finding.line, finding.severity, finding.rule)), contracts


def table_findings(contracts: Iterable[Contract], lake: str) -> Iterator[RuleFinding]:
    """Yield a finding for each metric whose table cannot be read from this machine."""
    from unit_metrics.lake.warehouse_rows import read_table_rows  # noqa: PLC0415 - loads DuckDB

    for contract in contracts:
        for metric in contract.all_metrics:
            if not isinstance(metric, Metric) or metric.table is None:
                continue
            try:
                next(read_table_rows(metric.table, metric.field, lake, metric.where))
            except UnreadableTable as error:
                path = ("experiment", "metrics", metric.name, "table")
                line = read_yaml(contract.text, contract.file).line(path)
                yield _finding("table", contract.file, line, ".".join(path), f"cannot be read from here: {error}")


def topic_findings(settings: Settings, contracts: Iterable[Contract]) -> Iterator[RuleFinding]:
    """Yield a finding for each problem of the topics. Raises KafkaError if no broker answers."""
    from runtime.kafka.topics import check_topics  # noqa: PLC0415 - loads the Kafka client

    for problem in check_topics(settings, contracts):
        if problem.severity != "note":
            yield RuleFinding("topics", problem.severity, problem.topic, 0, "", f"{problem.message}; {problem.remedy}")


def _format_findings(findings: Sequence[RuleFinding], files: int) -> str:
    """Return a line for each finding, safe for a terminal, and a summary."""
    lines = []
    for finding in findings:
        location = f"{finding.file}:{finding.line}" if finding.line else finding.file
        field = f"{finding.field}: " if finding.field else ""
        lines.append(safe_text(f"{location}: {finding.severity}[{finding.rule}]: {field}{finding.message}"))
    severities = [finding.severity for finding in findings]
    counts = [(files, "file"), (severities.count("error"), "error"), (severities.count("warning"), "warning")]
    return "\n".join([*lines, ", ".join(count_of(count, name) for count, name in counts)])


def _check_file(text: str, file: str, today: date) -> tuple[Contract | None, list[RuleFinding]]:
    """Check one file. An invalid field is reported once, and the other rules skip it."""
    parsed = read_flag_file(text, file)
    findings = [_finding_from_error(error) for error in parsed.all_errors]
    if parsed.document is None:
        return None, findings
    contract = contract_of(parsed.document, text, file)
    for rule, path, message in find_violations(contract, today):
        if not parsed.is_affected(path):
            findings.append(_finding(rule, file, parsed.yaml.line(path), ".".join(map(str, path)), message))
    return contract, findings


def _finding_from_error(error: ContractError) -> RuleFinding:
    return _finding("invalid", error.file, error.line, error.field, error.problem)


def _finding(rule: str, file: str, line: int, field: str, message: str) -> RuleFinding:
    return RuleFinding(rule, RULES[rule], file, line, field, message)
