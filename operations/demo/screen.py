"""What the demo prints: one screen that follows the records from the services to the decision."""

import glob
import shlex
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.text import Text

from contracts.text.formatting import count_of
from operations.demo.report import DETAILS_FILE, MEANINGS, PAGE_FILE, DemoReport
from readout.decide.explain import explanation
from readout.format import join_names
from readout.result import BaseReadout, FullReadout
from readout.show import evidence_words
from sinks.sql_text import literal
from unit_metrics.files.session import open_database

TABLES_FOLDER: Final = "analytics"

_WIDTH: Final = 100
_INDENT: Final = "   "
_FACT_COLUMNS: Final = ("unit_id", "variation", "model_route", "resolved", "latency", "flags")


def show_pipeline(report: DemoReport, home: Path) -> None:
    """Print the account of all records with any unexpected count, some facts, and the dead letters."""
    for section in (_account(report), _facts(report, home), _dead_letters(report)):
        _print(*section, Text())


def show_decision(readout: BaseReadout, report: DemoReport, home: Path) -> None:
    """Print the decision with its metrics, a query of the tables, and commands that need only the demo's lake."""
    _print(*_decision(readout), Text(), *_query(home), Text(), *_next_commands(readout, report, home))


def _account(report: DemoReport) -> Iterator[Text]:
    joined = report.with_fate("joined")
    unjoined = report.with_fate("unjoined")
    kinds = join_names(count_of(count, kind) for kind, count in joined.most_common())
    reasons = join_names(f"{count:,} {reason}" for reason, count in unjoined.most_common())

    yield Text(f"1. Simulated services published {report.published:,} records to Kafka, some with faults", "bold")
    yield _count_line(joined.total(), f"joined: {kinds}")
    yield _count_line(report.with_fate("by_unit").total(), "outcomes without a flag key, matched by conversation ID")
    yield _count_line(unjoined.total(), f"stored, but not joined: {reasons}")
    yield _count_line(report.dead_letters.total(), "dead letters")

    if report.differences:
        yield Text("✗ Some counts are not as expected", "bold red")
        yield from (Text(_INDENT + difference, "red") for difference in report.differences)
    else:
        yield Text("✓ All records were handled as expected", "green")


def _facts(report: DemoReport, home: Path) -> Iterator[Text]:
    total = sum(count for (_, mark), count in report.actual.facts.items() if mark == "facts")
    yield Text(f"2. The worker wrote {total:,} facts to Parquet, one per conversation and variation", "bold")
    yield Text(f"{_INDENT}{home}/lake/tables/facts/dt=*/*.parquet", "cyan")
    yield from _table(_FACT_COLUMNS, report.sample_facts, alignments="<<<>><")
    yield Text(
        f"{_INDENT}In a mismatch, an outcome names another variation. In a fallback, another model answered.", "dim"
    )


def _dead_letters(report: DemoReport) -> Iterator[Text]:
    yield Text(f"3. The {report.dead_letters.total():,} dead letters broke the contract, and blocked nothing", "bold")
    for reason, count in report.dead_letters.most_common():
        yield _count_line(count, f"{reason:<19}").append(MEANINGS.get(reason, ""), "dim")


def _decision(readout: BaseReadout) -> Iterator[Text]:
    yield Text(f"4. The decision: {explanation.headline(readout)}", "bold")
    for line in textwrap.wrap(explanation.summary(readout), _WIDTH - len(_INDENT)):
        yield Text(_INDENT + line)
    if isinstance(readout, FullReadout):
        rows = [evidence_words.metric_cells(readout, row) for row in readout.metrics]
        yield Text()
        yield from _table(evidence_words.COLUMNS, rows, alignments="<>>>><")


def _query(home: Path) -> Iterator[Text]:
    """Yield a query of one exported request, and what DuckDB answers without any code of ours."""
    files = literal(f"{glob.escape(str(home))}/{TABLES_FOLDER}/requests/*/*.parquet")
    lines = [
        "SELECT unit_id, planned_model, model, fallback_used, latency_ms, cost",
        f"FROM {files}",
        "WHERE cost > 0 ORDER BY fallback_used DESC, unit_id, requested_at LIMIT 1",
    ]
    with closing(open_database()) as connection:
        rows = connection.sql("\n".join(lines)).select("COLUMNS(*)::TEXT").fetchall()

    yield Text("5. Analysts get each request as one joined row, with DuckDB or any other tool", "bold")
    yield from (Text(_INDENT + line, "cyan") for line in lines)
    yield from (Text(f"{_INDENT}→ {', '.join(map(str, row))}") for row in rows)


def _next_commands(readout: BaseReadout, report: DemoReport, home: Path) -> Iterator[Text]:
    commands = [
        'query "SELECT flags, count(*) FROM facts GROUP BY ALL"',
        *(f"unit {unit_id}" for unit_id, *_, flags in report.sample_facts if flags == "variation_mismatch"),
        "signals",
        f"readout {readout.flag_key}",
    ]
    yield Text("6. Try next", "bold")
    yield Text(f"{_INDENT}export EVIDENCE_LAKE={shlex.quote(str(home / 'lake'))}", "cyan")
    for command in commands:
        yield Text(f"{_INDENT}{shlex.quote(str(_command_path()))} {command}", "cyan")

    yield Text()
    yield Text(f"Every count that was checked: {home / DETAILS_FILE}")
    yield Text(f"HTML report: {home / PAGE_FILE}")


def _count_line(count: int, text: str) -> Text:
    return Text(f"{_INDENT}{count:>6,}  {text}")


def _table(titles: Sequence[str], rows: Sequence[Sequence[str]], alignments: str) -> Iterator[Text]:
    """Yield the lines of a table. `alignments` has `<` or `>` for each column."""
    widths = [max(map(len, column)) for column in zip(titles, *rows, strict=True)]
    formats = [f"{alignment}{width}" for alignment, width in zip(alignments, widths, strict=True)]
    for cells in (titles, *rows):
        line = "   ".join(map(format, cells, formats, strict=True))
        yield Text(_INDENT + line.rstrip(), "dim" if cells is titles else "")


def _print(*lines: Text) -> None:
    Console(soft_wrap=True).print(*lines, sep="\n")  # without wrapping, so that paths and commands can be copied


def _command_path() -> Path:
    """Return the shortest path with which the user can run this installation's `evidence` command."""
    program = Path(sys.executable).with_name("evidence")
    on_path = shutil.which("evidence")
    if on_path and Path(on_path).resolve() == program.resolve():
        return Path("evidence")
    return program.relative_to(Path.cwd()) if program.is_relative_to(Path.cwd()) else program
