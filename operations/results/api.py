"""The classes of the Python API, which `evidence_pipeline` exports."""

import html
import os
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import duckdb
import msgspec
import pyarrow as pa
from rich.console import Console

from contracts.errors import EvidenceError
from operations.live_facts import create_live_facts
from operations.results.tables import flag_keys, metrics_table, segments_table
from readout import result
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.show.terminal import render_readout
from readout.show.web.page import page
from runtime.settings import load_dask_scheduler
from sinks.committing.lineage import read_lake_id
from sinks.storage import is_bucket, location_of, open_storage
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.lake.read_only import check_read_only, lock_settings
from unit_metrics.tasks.choice import engine_for
from unit_metrics.tasks.engine import LocalEngine, OpenEngine
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.views import read_experiment, read_with_retries
from unit_metrics.views.comparison import comparison_schema, read_comparison_rows

__all__ = ["EvidenceError", "Lake", "Readout", "open_lake"]

_WIDTH: Final = 100  # characters


class Readout:
    """The readout of a flag. It prints as `evidence readout` does, and a notebook shows its page."""

    def __init__(self, content: result.BaseReadout) -> None:
        self._content = content

    @property
    def headline(self) -> str:
        """The recommendation in one sentence."""
        return explanation.headline(self._content)

    @property
    def next_step(self) -> str | None:
        """The recommendation for programs, such as `expand`; None if there is none yet."""
        return self._content.next_step

    @property
    def metrics(self) -> pa.Table:
        """A row for each metric and candidate, with its values, interval and verdict."""
        return metrics_table(self._content)

    @property
    def segments(self) -> pa.Table:
        """A row for each primary or guardrail metric, candidate and segment, with its values, interval and verdict."""
        return segments_table(self._content)

    def to_dict(self) -> dict[str, Any]:
        """Return the whole readout, as `evidence readout --json` prints it."""
        return msgspec.json.decode(msgspec.json.encode(self._content), type=dict[str, Any])

    def __repr__(self) -> str:
        console = Console(width=_WIDTH, color_system=None, force_jupyter=False, highlight=False)
        with console.capture() as captured:
            console.print(render_readout(self._content, _WIDTH))
        return "\n".join(line.rstrip() for line in captured.get().splitlines())

    def _repr_html_(self) -> str:
        """Return the page in a frame, so that its styles and the notebook's do not mix."""
        style = "width: 100%; height: 720px; border: 1px solid #8884; border-radius: 6px; resize: vertical"
        return f'<iframe title="Readout" sandbox style="{style}" srcdoc="{html.escape(page(self._content))}"></iframe>'


class Lake:
    """A read-only lake, from `open_lake`. Each call reads the newest data, and leaves nothing open.

    All methods raise `EvidenceError`, such as for an unknown flag.
    """

    def __init__(self, location: str, open_engine: OpenEngine = LocalEngine) -> None:
        self._location = location
        self._open_engine = open_engine

    @property
    def flags(self) -> list[str]:
        """The keys of its flags, sorted."""
        return flag_keys(open_storage(self._location))

    def readout(self, flag: str, *, experiment: str | None = None) -> Readout:
        """Return the readout of a flag's newest experiment, or of the experiment with the given key."""
        now = datetime.now(UTC)
        observed = observe(self._location, flag, now, experiment=experiment, open_engine=self._open_engine)
        return Readout(readout(observed))

    def units(self, flag: str, *, experiment: str | None = None) -> pa.Table:
        """Return the units that the flag's readout compares, with their weights, metrics, incidents and attributes."""

        def read(reader: SnapshotReader, opened: FlagExperiment) -> pa.Table:
            return pa.Table.from_batches(read_comparison_rows(reader, opened), comparison_schema(opened.contracts))

        return read_experiment(self._location, flag, read, experiment=experiment, open_engine=self._open_engine)

    def sql(self, query: str, parameters: Sequence[object] | Mapping[str, object] = ()) -> pa.Table:
        """Run one DuckDB query on the lake's views. `parameters` are the values of its `?` or `$name`."""

        def read(connection: duckdb.DuckDBPyConnection) -> pa.Table:
            lock_settings(connection)
            check_read_only(connection, query, self._location)
            rows = connection.sql(query, params=parameters or None)
            return pa.table({}) if rows is None else rows.to_arrow_table()  # a COPY has no rows

        with read_with_retries(self._location, read, add_views=create_live_facts) as rows:
            return rows

    def __repr__(self) -> str:
        return f"Lake({self._location!r})"


def open_lake(path: str | os.PathLike[str], *, dask_scheduler: str | None = None) -> Lake:
    """Open the lake in a directory or a bucket, such as `s3://evidence/lake`. Raises EvidenceError if it is missing.

    With the address of a `dask_scheduler`, `readout` and `units` run on that cluster. The default is the setting
    EVIDENCE_DASK_SCHEDULER; pass empty text to use this machine although it is set.
    """
    place = os.fspath(path)
    location = location_of(place if is_bucket(place) else Path(place).expanduser())
    read_lake_id(open_storage(location))
    return Lake(location, engine_for(load_dask_scheduler(dask_scheduler)))
