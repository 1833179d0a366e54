"""The names and columns of the exported tables. `columns.toml` says what they mean."""

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import pyarrow as pa

from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from operations.results.tables import effect_columns, over_time_columns
from readout.result import MetricRow, SegmentRow
from sinks.formats import tables as lake_tables
from sinks.formats.digests import digest_of
from unit_metrics.views.unit_tables import UNIT_COLUMNS, VALUE_COLUMNS

COMMENTS: Final[Mapping[str, Mapping[str, str]]] = tomllib.loads(
    Path(__file__).with_name("columns.toml").read_text("utf-8")
)
"""The comment of each column, by table. The table `shared` has the columns that mean the same in several tables."""


@dataclass(frozen=True, eq=False)
class TableSpec:
    """A table's name and columns."""

    name: str
    columns: Mapping[str, pa.DataType]
    """The columns of its files."""
    is_daily: bool = False
    """Whether it also has the column `dt`, which is stored only in the names of its folders."""
    order: tuple[str, ...] = ()
    """The columns by which each row group is sorted, so that it compresses well."""
    version: int = 1
    """Raise it when the same lake gives other rows. An upgrade rewrites a table only if this or a column changes."""

    @cached_property
    def schema(self) -> pa.Schema:
        """The columns of its files, with their comments."""
        return pa.schema([self.field(name, kind) for name, kind in self.columns.items()])

    @cached_property
    def definition(self) -> str:
        """The part of each file's digest that stands for the table itself."""
        return digest_of([self.version, [(name, str(kind)) for name, kind in self.columns.items()]])

    @property
    def empty_key(self) -> str:
        """The key of the file that has the columns while the table has no other file."""
        return "dt=1970-01-01/00" if self.is_daily else "empty"

    def field(self, name: str, kind: pa.DataType) -> pa.Field:
        comment = COMMENTS[self.name].get(name) or COMMENTS["shared"][name]
        return pa.field(name, kind, metadata={"comment": comment})


def _event_columns(names: str) -> dict[str, pa.DataType]:
    return {name: plain_schema(EVENT).field(name).type for name in names.split()}


def _columns(kind: pa.DataType, names: str) -> dict[str, pa.DataType]:
    return dict.fromkeys(names.split(), kind)


def _texts(names: str) -> dict[str, pa.DataType]:
    return _columns(pa.string(), names)


_POSITION: Final = {"generation": pa.int32(), "topic": pa.string(), "partition": pa.int32(), "offset": pa.int64()}

EVENTS: Final = TableSpec(
    "events_once",
    _event_columns("flag_key unit_id variation kind event event_id event_time values attributes segments")
    | _event_columns("assignment_unit model_route prompt_version retrieval_profile settings")
    | _event_columns("fallback_used failed cancelled trace_id user_request_id guardrail severity confirmed")
    | _texts("contract_version")
    | _POSITION
    | _event_columns("error_type listed_calls"),
    is_daily=True,
    order=("flag_key", "kind", "event_time"),
    version=4,
)

REQUESTS: Final = TableSpec(
    "requests",
    _texts("flag_key experiment_key unit_id variation user_request_id trace_id event_id")
    | {"requested_at": TIMESTAMP}
    | _texts("planned_model model model_route prompt_version retrieval_profile settings ending")
    | _columns(pa.bool_(), "failed cancelled fallback_used route_drift")
    | {"attempts": pa.int64()}
    | _columns(pa.float64(), "latency_ms cost")
    | _columns(pa.int64(), "input_tokens output_tokens")
    | _event_columns("attributes segments")
    | {"model_calls": pa.int64(), "error_type": pa.string()}
    | {"time_to_first_token_ms": pa.float64(), "cached_input_tokens": pa.int64(), "state": pa.string()},
    is_daily=True,
    order=("flag_key", "requested_at"),
    version=3,
)

MODEL_CALLS: Final = TableSpec(
    "model_calls",
    {"called_at": TIMESTAMP}
    | _texts("unit_id user_request_id trace_id event_id")
    | {"step": pa.int64(), "variations": pa.map_(pa.string(), pa.string())}
    | _texts("model reported_model")
    | {"is_helper": pa.bool_(), "ending": pa.string(), "failed": pa.bool_(), "error_type": pa.string()}
    | {"latency_ms": pa.float64()}
    | _columns(pa.int64(), "input_tokens cached_input_tokens output_tokens")
    | {"cost": pa.float64()}
    | _event_columns("attributes")
    | {"states": pa.map_(pa.string(), pa.string()), "prompt_version": pa.string()}
    | _columns(pa.int64(), "reasoning_tokens cache_write_tokens")
    | {"cost_is_estimated": pa.bool_()},
    is_daily=True,
    order=("called_at",),
    version=3,
)

FACTS: Final = TableSpec(
    "facts",
    {field.name: field.type for field in lake_tables.FACTS},
    is_daily=True,
    order=("flag_key", "window_start"),
    version=3,
)

PROBLEMS: Final = TableSpec(
    "record_problems",
    _texts("problem field status flag_key unit_id variation kind event event_id")
    | _columns(TIMESTAMP, "event_time record_time")
    | _POSITION
    | {"records": pa.int64(), "last_event_time": TIMESTAMP},
    is_daily=True,
    order=("problem", "flag_key"),
)

UNITS: Final = TableSpec(
    "units", _texts("flag_key experiment_key state") | UNIT_COLUMNS | {"counts_until": TIMESTAMP}, version=2
)

UNIT_METRICS: Final = TableSpec("unit_metrics", _texts("flag_key experiment_key candidate") | VALUE_COLUMNS, version=5)

RESULTS: Final = TableSpec(
    "results",
    effect_columns(MetricRow)
    | _texts("state owner")
    | {"complete_through": TIMESTAMP}
    | _texts("headline explanation"),
    version=4,
)

SEGMENTS: Final = TableSpec("segments", effect_columns(SegmentRow), version=3)

OVER_TIME: Final = TableSpec("results_over_time", over_time_columns())

OPTIONAL_TABLES: Final = (REQUESTS, MODEL_CALLS, FACTS, PROBLEMS, SEGMENTS, OVER_TIME)
"""The export skips such a table if a user's folder has its name. Earlier versions left these names free."""

TABLES: Final = (EVENTS, UNITS, UNIT_METRICS, RESULTS, *OPTIONAL_TABLES)
