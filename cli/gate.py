"""The command `evidence gate`."""

from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import msgspec
import typer
from rich.console import Console

from cli.console import ExitCode, JsonOption, output_width, print_result
from contracts.errors import SettingsError, UnreadableTable
from contracts.flags import Contract
from contracts.text.formatting import count_of
from operations.gate.answers import EvaluationColumns
from operations.gate.evaluation import read_evaluation
from operations.gate.labels import VariationLabels
from operations.importing.choices import ImportChoices, parse_condition
from pipeline.flag_files.directory import load_contracts, read_flag_files
from readout.decide.gate.results import judge
from readout.format import shortlist
from readout.observe.release.gate_results import record_result
from readout.result import GateResult
from readout.show.terminal import render_gate
from runtime.settings import load
from sinks.committing.contract_store import ContractStore, stored_contracts
from sinks.committing.lineage import open_lake
from sinks.storage import location_of, open_storage


def gate(  # noqa: PLR0913 - the options of the command
    flag: Annotated[str, typer.Argument(help="The key of the flag, or the path of its flag file.")],
    files: Annotated[
        list[str],
        typer.Argument(metavar="FILE", help="Tables or Inspect AI logs. VARIATION=FILE names a file's variation."),
    ],
    *,
    case: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="The column that names the case. Can be repeated. Default: case."),
    ] = None,
    variation: Annotated[
        str | None, typer.Option(metavar="COLUMN", help="The column with the variation or model. Default: variation.")
    ] = None,
    error: Annotated[str | None, typer.Option(metavar="COLUMN", help="The column of errors. Default: error.")] = None,
    score: Annotated[
        list[str] | None, typer.Option(metavar="NAME=COLUMN", help="The column of a score, if the two names differ.")
    ] = None,
    label: Annotated[
        list[str] | None, typer.Option(metavar="VARIATION=LABEL", help="The label that a variation has in the results.")
    ] = None,
    where: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN=VALUE", help="Only rows with this value; != negates. Can be repeated."),
    ] = None,
    repeat: Annotated[
        list[str] | None, typer.Option(metavar="COLUMN", help="A column in which the rows of one case may differ.")
    ] = None,
    record: Annotated[bool, typer.Option("--record", help="Keep the result in the lake, for the readout.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Judge evaluation results by the flag file's offlineGate. Needs no Kafka, and a lake only with --record.

    Exits 0 if every score is shown to be within its margin, and otherwise 1.
    """
    settings = load()
    contract = _find_contract(settings.flags, flag)
    control = contract.control
    if not contract.offline_gate or control is None:
        example = "experiment.offlineGate: {correct: {goal: increase, margin: 0.05}}"
        raise SettingsError(f"{contract.file} needs a control and an offline gate; add one, such as {example}")

    scores = {name: name for name in contract.offline_gate}
    scores.update(_parse_pairs("--score", "NAME=COLUMN", score or (), scores))
    conditions = ImportChoices(where=tuple(map(parse_condition, where or ()))).conditions()
    columns = EvaluationColumns(scores, case or ["case"], variation, error, conditions, repeat or ())
    labels = VariationLabels(contract, _parse_pairs("--label", "VARIATION=LABEL", label or (), contract.variations))
    try:
        evaluation, inputs, skipped, totals = read_evaluation(labels, files, columns)
    except UnreadableTable as problem:
        fix = "; name another with --case or --score NAME=COLUMN" if " has no column " in str(problem) else ""
        raise SettingsError(f"{problem}{fix}") from None  # exit code 1 is reserved for a gate that did not pass
    if totals:
        typer.echo(f"Left out {count_of(totals.total(), 'row')} of totals: {shortlist([*totals])}.", err=True)
    if skipped:
        rows = f"{count_of(skipped.total(), 'row')} that {'belongs' if skipped.total() == 1 else 'belong'}"
        typer.echo(f"Left out {rows} to no variation: {shortlist([*skipped])}.", err=True)

    now = datetime.now(UTC)
    results = [
        judge(contract, evaluation, control, name, now, inputs=inputs) for name in sorted(evaluation.keys() - {control})
    ]
    has_passed = all(result.status == "passed" for result in results)

    if as_json:
        print_result(
            msgspec.json.encode({"flag_key": contract.flag_key, "passed": has_passed, "results": results}).decode()
        )
    else:
        console = Console(width=output_width())
        for result in results:
            console.print(render_gate(result, console.width), crop=False)
    if record:
        _record(settings.lake, contract, results)
    raise typer.Exit(ExitCode.FINE if has_passed else ExitCode.WRONG)


def _find_contract(directory: Path, flag: str) -> Contract:
    if flag.endswith((".yaml", ".yml")):
        return next(iter(load_contracts(Path(flag))))
    flags = read_flag_files(directory).usable_contracts().flags
    if flag not in flags:
        raise SettingsError(f"{directory} has no flag {flag}; name one of: {', '.join(flags)}")
    return flags[flag]


def _parse_pairs(option: str, form: str, texts: Iterable[str], names: Collection[str]) -> list[tuple[str, str]]:
    pairs = []
    for text in texts:
        name, _, value = text.partition("=")
        if name not in names or not value:
            raise SettingsError(f"{option} {text}: write {form}, beginning with one of: {', '.join(names)}")
        pairs.append((name, value))
    return pairs


def _record(lake: str, contract: Contract, results: Iterable[GateResult]) -> None:
    storage = open_storage(lake)
    open_lake(storage, lambda: uuid4().hex)
    # A readout needs the flag file in the lake, so store the file if no worker has done that yet.
    if not stored_contracts(storage, (), contract.flag_key):
        ContractStore(storage).save(contract)
    for result in results:
        record_result(storage, result)
    typer.echo(f"Recorded in {location_of(lake)}.", err=True)
