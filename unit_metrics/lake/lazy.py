"""Relations for DuckDB whose rows are computed in Python, whenever a query needs them."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
from pyarrow.fs import LocalFileSystem


@dataclass(frozen=True, slots=True)
class LazyTable:
    """A table whose `batches` are computed for each query. Pass it to `connection.from_arrow`."""

    schema: pa.Schema
    batches: Callable[[], Iterable[pa.RecordBatch]]

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        reader = pa.RecordBatchReader.from_batches(self.schema, iter(self.batches()))
        return reader.__arrow_c_stream__(requested_schema)


class LazyDataset(ds.InMemoryDataset):  # type: ignore[misc]
    """Like `LazyTable`, but computes only what a query needs.

    `compute` takes the names of the needed columns and the query's filter. It returns batches with at least these
    columns, and at least the rows that pass the filter.

    It relies on DuckDB calling `scanner(columns=, filter=).to_reader()` on any subclass of a data set. A batch is read
    only when the query asks for it, whereas Arrow's own data sets read ahead, however slow the query is.
    """

    def __init__(
        self, schema: pa.Schema, compute: Callable[[Sequence[str], pc.Expression], Iterable[pa.RecordBatch]]
    ) -> None:
        super().__init__(schema.empty_table())
        self._compute = compute

    def scanner(self, columns: Sequence[str] | None, filter: pc.Expression | None) -> SimpleNamespace:  # noqa: A002
        """Return an object whose `to_reader` reads these columns and rows."""
        schema = pa.schema(map(self.schema.field, columns or self.schema.names))
        if filter is None:
            batches = self._compute(schema.names, pc.scalar(True))  # noqa: FBT003
        else:
            names = [name for name in self.schema.names if name in schema.names or self._reads(filter, name)]
            batches = (batch.filter(filter) for batch in self._compute(names, filter))
        selected = (batch.select(schema.names) for batch in batches)
        return SimpleNamespace(to_reader=lambda: pa.RecordBatchReader.from_batches(schema, selected))

    def _reads(self, condition: pc.Expression, name: str) -> bool:
        """Return whether a condition reads a column. Arrow cannot list these, but refuses a schema that lacks one."""
        try:
            ds.Scanner.from_batches([], schema=self.schema.remove(self.schema.names.index(name)), filter=condition)
        except pa.ArrowInvalid:
            return True
        return False


def dataset_by_unit(schema: pa.Schema, batches: Callable[[str | None], Iterable[pa.RecordBatch]]) -> LazyDataset:
    """Compute only one unit for a query with the filter `unit_id = …`. `batches` takes that ID, or None for all."""
    return LazyDataset(schema, lambda _, condition: batches(ds.get_partition_keys(condition).get("unit_id")))


def dataset_by_experiment(
    schema: pa.Schema,
    keys: Iterable[str | None],
    batches: Callable[[Sequence[str | None], Sequence[str]], Iterable[pa.RecordBatch]],
) -> LazyDataset:
    """Compute only the experiments that a query's filter on `experiment_key` allows.

    `batches` takes the keys of these experiments, and the names of the columns that the query needs.
    """
    distinct_keys = [*dict.fromkeys(keys)]

    def compute(names: Sequence[str], condition: pc.Expression) -> Iterable[pa.RecordBatch]:
        return batches([key for key in distinct_keys if _may_match(schema, key, condition)], names)

    return LazyDataset(schema, compute)


def _may_match(schema: pa.Schema, key: str | None, condition: pc.Expression) -> bool:
    """Ask Arrow whether it would read a partition that has only this experiment key. No file is opened."""
    column = pc.field("experiment_key")
    partition = column.is_null() if key is None else column == key
    files = ds.FileSystemDataset.from_paths(["-"], schema, ds.IpcFileFormat(), LocalFileSystem(), [partition])
    return bool([*files.get_fragments(condition)])
