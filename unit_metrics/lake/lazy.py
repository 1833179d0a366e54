"""Relations for DuckDB whose rows are computed in Python, whenever a query needs them."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
from pyarrow.fs import LocalFileSystem

from sinks.snapshot import LakeSnapshot
from unit_metrics.lake.batches import combine_batches

_PLAIN_VALUES: Final = pa.list_(pa.struct({"key": pa.string(), "value": pa.float64()}))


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


def dataset_by_flag(
    snapshot: LakeSnapshot,
    schema: pa.Schema,
    batches: Callable[[frozenset[str], Sequence[str]], Iterable[pa.RecordBatch]],
) -> LazyDataset:
    """Read only the events of the flags that a query's filter allows. `batches` takes these, and the needed columns."""
    if snapshot.flag is None:  # DuckDB passes no filter to a data set that has a dictionary inside of a column
        schema = schema.set(schema.names.index("values"), pa.field("values", _PLAIN_VALUES))

    def compute(names: Sequence[str], condition: pc.Expression) -> Iterable[pa.RecordBatch]:
        wanted = pa.schema(map(schema.field, names))
        for rows in combine_batches(batches(flags_of_query(snapshot, schema, condition), names)):
            yield rows if snapshot.flag else rows.cast(wanted)

    return LazyDataset(schema, compute)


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
        return batches(matching_keys(schema, "experiment_key", distinct_keys, condition), names)

    return LazyDataset(schema, compute)


def matching_keys[Key: str | None](
    schema: pa.Schema, name: str, keys: Iterable[Key], condition: pc.Expression
) -> list[Key]:
    """Return the values of the column `name` that a query's filter allows, out of `keys`.

    Asks Arrow which partitions it would read if each had one of the keys. No file is opened.
    """

    def has_key(key: str | None) -> pc.Expression:
        return pc.field(name).is_null() if key is None else pc.field(name) == key

    by_path = {str(number): key for number, key in enumerate(keys)}
    partitions = [*map(has_key, by_path.values())]
    files = ds.FileSystemDataset.from_paths([*by_path], schema, ds.IpcFileFormat(), LocalFileSystem(), partitions)
    return [by_path[fragment.path] for fragment in files.get_fragments(condition)]


def flags_of_query(snapshot: LakeSnapshot, schema: pa.Schema, condition: pc.Expression) -> frozenset[str]:
    """Return the flags of a snapshot that a query's filter on `flag_key` allows."""
    if snapshot.flag:
        flags = {snapshot.flag}
    else:
        with_events = {flag for manifest in snapshot.manifests for flag in manifest.horizons}
        in_segments = {flag for _, segment in snapshot.segments for flag in segment.flags}
        flags = {*snapshot.versions_by_flag, *with_events, *in_segments}
    return frozenset(matching_keys(schema, "flag_key", flags, condition))
