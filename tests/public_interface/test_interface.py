"""Programs written for a released version find all that they use: docs/upgrading.md has the kinds."""

import inspect
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, get_args

import pytest

import evidence_client
import evidence_pipeline
from cli.console import ExitCode
from cli.main import COMMANDS, load_command
from contracts.events import json_schema
from evidence_client import growthbook, openfeature, optimizely, statsig
from operations.relay.metrics import RELAY_METRICS
from operations.schemas import flag_file_schema
from pipeline.telemetry.metrics import METRICS
from responder.respond.metrics import RESPONDER_METRICS
from signals.backtest import backtest, read_history
from signals.explanation import explain_signal
from signals.rules.kinds import detectors_of
from signals.signal import Signal
from sinks.formats.tables import TABLES
from sinks.views import connect
from tests.support import ROOT
from tests.support.commands import run
from tests.support.released_interface import LIST, assert_fields_kept, assert_kept, is_documented
from tests.support.setting_rows import describe_settings
from tests.support.signals.incidents import BEGIN, CONTRACT, MINUTE, written

KINDS = ("exposure", "outcome", "guardrail")


def test_commands_and_options_stay() -> None:
    found = {}
    for name in COMMANDS:
        found |= {f"command {path}": {*parameters(command)} for path, command in leaves(name, load_command(name))}
    assert_kept(found)


def leaves(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Yield each command below this one, with its words."""
    if not hasattr(command, "commands"):
        yield name, command
        return
    for word, each in command.commands.items():
        yield from leaves(f"{name} {word}", each)


def parameters(command: Any) -> Iterator[str]:
    """Yield options and arguments, and for those with a choice each value."""
    for each in command.params:
        name = each.opts[0] if each.opts[0].startswith("-") else each.name.upper()
        yield f"{name}*" if each.required else name
        yield from each.opts[1:]
        yield from (f"{name}={value}" for value in get_args(each.type_descriptor.annotation) if isinstance(value, str))


def test_the_list_has_only_what_the_manual_documents() -> None:
    names = [line.strip() for line in LIST.read_text().splitlines()]
    assert [name for name in names if not is_documented(name)] == []
    assert not is_documented(".rules[].no_such_field")


def test_exit_codes_stay() -> None:
    assert_kept({"exit-codes": [f"{code.value} {code.name}" for code in ExitCode]})


def test_settings_stay() -> None:
    assert_kept({"settings": {row.name for row in describe_settings()}})


def test_metrics_stay() -> None:
    processes = {"metrics": METRICS, "metrics relay": RELAY_METRICS, "metrics respond": RESPONDER_METRICS}
    assert_kept({process: names_and_labels(metrics) for process, metrics in processes.items()})


def names_and_labels(metrics) -> set[str]:
    labels = {f"{name}{{{label}}}" for name, metric in metrics.items() for label in metric.labels}
    return metrics.keys() | labels


@pytest.mark.slow
def test_the_gate_keeps_its_fields() -> None:
    example = ROOT / "examples" / "gate"
    gate = run({}, "gate", str(example / "answer_model.yaml"), str(example / "results.csv"), "--json")
    assert_fields_kept("gate", [json.loads(gate.stdout)])


def test_the_typescript_client_keeps_its_names() -> None:
    sources = ROOT / "client-ts" / "src"
    exports = {}
    for names, module in re.findall(r'export (?:type )?\{([^}]+)\} from "(.+)"', (sources / "index.ts").read_text()):
        for name in {*re.findall(r"\w+", names)} - {"type"}:
            exports[f"typescript {name}"] = typescript_members(name, (sources / module).read_text())
    assert_kept(exports)


def typescript_members(name: str, source: str) -> set[str]:
    """Return the public members of a class or interface. The formatter indents each by two spaces."""
    declaration = re.search(
        rf"^export (?:abstract )?(?:class|interface) {name}\b(.*?)^\}}", source, re.MULTILINE | re.DOTALL
    )
    body = declaration[1] if declaration else ""
    return {*re.findall(r"^  (?:(?:abstract|async|get|override|readonly) )*(\w+)(?:\??[:(<]| =)", body, re.MULTILINE)}


def test_events_stay_valid() -> None:
    assert_kept({f"event {kind}": fields(json_schema(kind)) for kind in KINDS})


def test_flag_files_stay_valid() -> None:
    assert_kept({"flag-file": fields(flag_file_schema())})


def test_signals_keep_their_fields() -> None:
    assert_kept({"signal": [name.removesuffix("*") for name in fields(Signal.json_schema())]})


def fields(schema: Mapping[str, Any]) -> set[str]:
    """Return the dotted paths of a JSON Schema's properties, with a `*` if they are required, and all constants."""

    def look(part: Mapping[str, Any], path: str) -> Iterator[str]:
        if "$ref" in part:
            yield from look(schema["$defs"][part["$ref"].rpartition("/")[2]], path)
        for name, each in part.get("properties", {}).items():
            inner = f"{path}.{name}" if path else name
            yield f"{inner}*" if name in part.get("required", ()) else inner
            yield from look(each, inner)
        for name in ("items", "additionalProperties"):
            if isinstance(part.get(name), dict):
                yield from look(part[name], f"{path}[]")
        choices = [each for each in part.get("anyOf", part.get("oneOf", ())) if each.get("type") != "null"]
        for each in choices:  # what one of several choices demands is not demanded
            yield from (name if len(choices) == 1 else name.rstrip("*") for name in look(each, path))
        yield from (f"{path}={value}" for value in part.get("enum", ()))

    found = {*look(schema, "")}
    return {name for name in found if f"{name}*" not in found}


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Give a lake with an experiment in which the fallbacks of a variation rise."""
    return written(tmp_path_factory.mktemp("interface") / "lake", "fallbacks")


def test_tables_and_views_keep_their_columns(lake: Path) -> None:
    tables = {name: [f"{column.name} {column.type}" for column in schema] for name, schema in TABLES.items()}
    assert_kept({f"table {name}": columns for name, columns in tables.items()})
    with closing(connect(lake)) as connection:
        columns = connection.sql(
            "SELECT table_name, column_name, data_type FROM information_schema.columns WHERE table_schema = 'main'"
        ).fetchall()
    views: dict[str, list[str]] = {}
    for view, column, kind in columns:
        views.setdefault(f"view {view}", []).append(f"{column} {kind}")
    assert_kept(views)


@pytest.mark.slow
def test_backtests_and_signals_keep_their_fields(lake: Path) -> None:
    """What the commands print with --json, without the commands."""
    detectors = detectors_of(CONTRACT)
    found = backtest(detectors, read_history(lake, detectors, CONTRACT.version, BEGIN, BEGIN + 60 * MINUTE))
    assert_fields_kept("backtest", [found])
    [signal] = [signal for rule in found["rules"] for signal in rule["fired"]]
    assert_fields_kept("signals ID", [explain_signal(lake, Signal.model_validate(signal))])


def test_the_client_keeps_its_names() -> None:
    exported = {
        f"client {module.__name__}.{name}": {*members(getattr(module, name))}
        for module in (evidence_client, growthbook, openfeature, optimizely, statsig)
        for name in module.__all__
    }
    assert_kept(exported)


def test_the_python_api_keeps_its_names_and_columns(lake: Path) -> None:
    opened = evidence_pipeline.open_lake(lake)
    things = {"api open_lake": {*signature(evidence_pipeline.open_lake)}, "api EvidenceError": set()}
    for kind in (evidence_pipeline.Lake, evidence_pipeline.Readout):  # programs get these from `open_lake`
        public = {name for name in vars(kind) if not name.startswith("_")}
        things[f"api {kind.__name__}"] = public | {name for name in members(kind) if "." in name}
    metrics = opened.readout(CONTRACT.flag_key).metrics
    assert_kept(things | {"api metrics": {f"{column.name} {column.type}" for column in metrics.schema}})


def members(exported: Any) -> Iterator[str]:
    """Yield the parameters of a class, its public methods, and their parameters."""
    if inspect.isclass(exported):
        yield from signature(exported)
        for method, function in inspect.getmembers(exported, inspect.isfunction):
            if not method.startswith("_"):
                yield method
                yield from (f"{method}.{parameter}" for parameter in signature(function))


def test_documented_functions_keep_their_parameters() -> None:
    functions = {"sinks.views.connect": connect, "contracts.events.json_schema": json_schema}
    assert_kept({f"function {name}": signature(function) for name, function in functions.items()})


def signature(function: Any) -> Iterator[str]:
    """Yield the parameters, with a `*` if they have no default."""
    for name, each in inspect.signature(function).parameters.items():
        if name != "self":
            yield f"{name}*" if each.default is each.empty else name
