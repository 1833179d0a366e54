"""The pages on flag files link to the shipped example, and have every field and every rule of the check."""

import re
from collections.abc import Iterator
from typing import Final

import pytest
import yaml
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from contracts.flag_files import fields as flag_files
from contracts.flag_files.changes import effect_of
from contracts.flag_files.checklist import RULES
from contracts.flag_files.fields import FlagFile
from contracts.flags import load_contract
from contracts.releases.plan import OfflineTime
from tests.support.pages import ROOT, blocks, docs
from tests.support.pipeline.records import EXAMPLE

PAGE: Final = docs("flag-fields")

BLOCKS: Final[dict[str, type[BaseModel]]] = {
    "flag": flag_files.Flag,
    "flag.variations.NAME": flag_files.VariationRoute,
    "flag.assignment": flag_files.Assignment,
    "flag.rollback": flag_files.RollbackDefault,
    "experiment": flag_files.Experiment,
    "experiment.offlineGate.NAME": flag_files.GateScore,
    "experiment.states": flag_files.StateEntry,
    "experiment.release": flag_files.ReleasePlan,
    "experiment.release.offline": OfflineTime,
    "experiment.metrics.NAME": flag_files.MetricDefinition,
    "experiment.metrics.NAME.columns": flag_files.TableColumns,
    "experiment.metrics.NAME: a ratio": flag_files.RatioDefinition,
    "experiment.rollbackAction": flag_files.RollbackAction,
}
ROLLBACK_RULES: Final = (
    flag_files.GuardrailRule,
    flag_files.TelemetryRule,
    flag_files.GrossHarmRule,
    flag_files.ComparisonRule,
    flag_files.MetricRule,
    flag_files.FallbackRule,
    flag_files.FailureRule,
    flag_files.SegmentRule,
)
EFFECTS: Final = {"breaking": "breaking", "epoch": "new epoch", "additive": ""}


def section(block: str) -> str:
    """Return the heading, the first sentence and the table that the page should have for a block."""
    model = BLOCKS[block]
    return "\n".join(
        [f"## {block}", "", str(model.__doc__), "", *table(model, tuple(block.split(":", maxsplit=1)[0].split(".")))]
    )


def table(model: type[BaseModel], path: tuple[str, ...]) -> Iterator[str]:
    """Yield the lines of a block's table. It has no column for changes if all of them are additive."""
    fields = model.model_fields.values()
    effects = [EFFECTS[effect_of((*path, str(field.alias)))] for field in fields]
    yield "| field | meaning | default |" + " a change is |" * any(effects)
    yield "|---|---|---|" + "---|" * any(effects)
    for field, effect in zip(fields, effects, strict=True):
        yield f"| `{field.alias}` | {field.description} | {default(field)} |" + f" {effect} |" * any(effects)


def default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.get_default(call_default_factory=True)
    return "" if value in (None, (), {}) else f"`{str(value).lower()}`"


@pytest.mark.parametrize("block", BLOCKS)
def test_every_field_is_on_the_page(block: str) -> None:
    assert section(block) in PAGE, f"docs/flag-fields.md should have:\n{section(block)}"


def test_every_kind_of_rollback_rule_is_on_the_page() -> None:
    rows = ["| roll back when | field | meaning | default |", "|---|---|---|---|"]
    for model in ROLLBACK_RULES:
        what = str(model.__doc__).removeprefix("Roll back when ").removesuffix(".")
        for field in model.model_fields.values():
            rows.append(f"| {what} | `{field.alias}` | {field.description} | {default(field)} |")
            what = ""
    shown = "\n".join(rows).replace("|  | `", "| | `")
    assert shown in PAGE, shown


def test_every_flag_file_block_is_documented() -> None:
    assert {model.__name__ for model in (*BLOCKS.values(), *ROLLBACK_RULES)} == set(
        FlagFile.model_json_schema()["$defs"]
    )


def test_the_documented_example_equals_the_example_file() -> None:
    [linked] = re.findall(r"\]\(\.\./(examples/\S+\.yaml)\)", PAGE)
    assert (ROOT / linked).read_text() == EXAMPLE


def test_every_rule_is_on_the_page() -> None:
    assert dict(re.findall(r"^\| `([\w-]+)` \| (error|warning|note) \|", PAGE, re.MULTILINE)) == RULES


def test_the_documented_example_metrics_are_valid() -> None:
    chapter = docs("defining-metrics")
    metrics = [yaml.safe_load(text) for text in re.findall(r"`(\{.+?\})`", chapter)]
    names = ("solved", "reopened", "latency", "liked", "request_cost", "cost", "refunds", "by_customer")
    names += ("escalated", "returned", "cost_of_solved")
    experiment = {"key": "e", "metrics": dict(zip(names, metrics, strict=True))}
    load_contract(yaml.safe_dump(yaml.safe_load(EXAMPLE) | {"experiment": experiment}), "flag.yaml")


@pytest.mark.parametrize("text", [block.text for block in blocks("", "yaml", docs("defining-metrics"))])
def test_the_documented_blocks_of_metrics_are_valid(text: str) -> None:
    experiment = {"key": "e", **yaml.safe_load(text)}
    load_contract(yaml.safe_dump(yaml.safe_load(EXAMPLE) | {"experiment": experiment}), "flag.yaml")
