"""The only file of the table `results`. Its metadata also says what each experiment's rows were computed from."""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from contracts.wire.columns import TIMESTAMP
from export.comparisons.experiments import ExportedExperiment
from export.destination.table import Table, open_file
from export.specs import RESULTS
from sinks.formats.digests import digest_of

KEY: Final = "results"
REMOVED: Final = "removed"
"""The state of a flag's newest experiment once no worker has the flag file."""

_EXPERIMENTS: Final = b"evidence.experiments"


@dataclass
class ResultsFile:
    """The exported experiments and their rows, by the key of their files."""

    experiments: dict[str, ExportedExperiment] = field(default_factory=dict)
    rows: dict[str, pa.Table] = field(default_factory=dict)

    @classmethod
    def read(cls, table: Table) -> Self:
        """Return the table's content. A missing or damaged file has no experiment. New columns are null."""
        content = table.read(KEY) if KEY in table.files() else None
        with suppress(pa.ArrowException, OSError, KeyError, ValueError, msgspec.DecodeError):
            file = pq.ParquetFile(pa.BufferReader(content or b""))
            experiments = msgspec.json.decode(file.metadata.metadata[_EXPERIMENTS], type=dict[str, ExportedExperiment])
            rows = pa.concat_tables([RESULTS.schema.empty_table(), file.read()], promote_options="default")
            return cls(experiments, {key: rows.filter(_is_of(exported)) for key, exported in experiments.items()})
        return cls()

    @property
    def digest(self) -> str:
        return digest_of([RESULTS.definition, self.experiments])

    def withdraw(self, key: str, erasure: str) -> None:
        """Note that an experiment's units are removed. Its figures stay, but its sentences could name a unit."""
        self.experiments[key] = msgspec.structs.replace(self.experiments[key], digest="", erasure=erasure)
        rows = self.rows[key]
        for name in ("headline", "explanation"):
            rows = rows.set_column(rows.column_names.index(name), name, pa.nulls(len(rows), pa.string()))
        self.rows[key] = rows

    def write(self, path: Path) -> None:
        ordered = sorted(self.experiments, key=lambda key: (self.experiments[key].flag_key, key))
        pieces = [_with_present(self.rows[key], self.experiments[key]) for key in ordered]
        with open_file(path, RESULTS, self.digest) as writer:
            writer.add_key_value_metadata({_EXPERIMENTS: msgspec.json.encode(self.experiments)})
            writer.write_table(pa.concat_tables([RESULTS.schema.empty_table(), *pieces]))


def _is_of(exported: ExportedExperiment) -> pc.Expression:
    return (pc.field("flag_key") == exported.flag_key) & (pc.field("experiment_key") == exported.experiment_key)


def _with_present(rows: pa.Table, exported: ExportedExperiment) -> pa.Table:
    """Return an experiment's rows with the columns that change without a new comparison."""
    present = {"complete_through": pa.scalar(exported.complete_through, TIMESTAMP)}
    if exported.is_removed:
        present |= {"state": pa.scalar(REMOVED), "next_step": pa.scalar(None, pa.string())}
    columns = [pa.repeat(present[name], len(rows)) if name in present else rows[name] for name in RESULTS.schema.names]
    return pa.table(columns, RESULTS.schema)
