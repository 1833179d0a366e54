"""Checks that a table is one randomized test of independent units.

These checks look only at values, except that they recognize columns of experiments and of counts by name.
"""
# ruff: noqa: S608 - SQL is composed of our own names, and texts that `literal` escaped

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

from contracts.wire.column_names import leaf_name
from operations.importing import names
from operations.importing.choices import ImportAnswer, ImportChoices, ImportQuestion
from operations.importing.columns import TableLayout, frequent_values
from operations.importing.differences import FALSE_POSITIVE_RATE
from unit_metrics.files.sheets import DataSheet, SheetColumn
from unit_metrics.files.text import cite

_NEARLY_ALL: Final = 0.9
_MIN_VALUES: Final = 10  # a pattern in fewer distinct values may be chance
_MAX_REPEATS: Final = 5  # how often an evaluation may repeat one input for one variation
_MAX_ANSWERS: Final = 10


@dataclass(frozen=True)
class TableShape:
    """Checks the design of a table's test. `variation` is the SQL for a row's variation, in its canonical spelling."""

    layout: TableLayout
    variation: str
    choices: ImportChoices

    def questions(self) -> Iterator[ImportQuestion]:
        """Yield a question for each problem that prevents comparing the rows as they are."""
        for check in (
            self._check_single_experiment,
            self._check_crossovers,
            self._check_aggregated_rows,
            self._check_paired_design,
        ):
            for question in check():
                yield question._replace(severity="unfit")
                return  # this question blocks the import, so no further question is needed
        yield from self._check_clusters()

    @cached_property
    def rows(self) -> DataSheet:
        """The rows with the added columns `unit` and `variation`."""
        unit = self.layout.value("unit", otherwise="file || line")  # without a unit column, each row is a unit
        rows = f"SELECT *, {unit} AS unit, {self.variation} AS variation FROM {self.layout.sheet.rows}"
        return replace(self.layout.sheet, rows=f"({rows} WHERE unit IS NOT NULL AND variation IS NOT NULL)")

    @cached_property
    def variation_count(self) -> int:
        [(count,)] = self.rows.select("count(DISTINCT variation)")
        return int(count)

    @cached_property
    def _label_columns(self) -> list[SheetColumn]:
        """The columns that may hold IDs or categories: texts, and whole numbers of unknown meaning."""
        numbers = {number.parsed.column: number for number in self.layout.numbers.values()}
        metrics = {self.layout.sheet.column(metric.column) for metric in self.choices.metrics}

        def may_be_label(column: SheetColumn) -> bool:
            if column not in numbers:
                return True
            return not names.looks_like_metric(column.title) and self._is_whole(numbers[column].parsed.value)

        return [column for column in self.layout.other_columns if column not in metrics and may_be_label(column)]

    def _is_whole(self, value: str) -> bool:
        """Return whether an SQL expression is a whole number in all rows."""
        return not self.rows.select("1", f"WHERE {value} <> round({value}) LIMIT 1")

    def _check_single_experiment(self) -> Iterator[ImportQuestion]:
        """Ask which experiment to import, if a column such as `experiment` has several values, and no --where."""
        filtered = {self.layout.sheet.column(condition.field) for condition in self.choices.conditions()}
        for column in self.layout.other_columns:
            if column in filtered:
                continue
            if names.EXPERIMENT.fullmatch(leaf_name(column.title)) and not self.is_variation_alias(column):
                values = frequent_values(self.rows, column, _MAX_ANSWERS)
                if len(values) > 1:
                    answers = [ImportAnswer(ImportChoices(where=((column.title, value),))) for value in values]
                    text = f"The column {cite(column.title)} names several experiments. Which one should be imported?"
                    yield ImportQuestion(text, [*answers, ImportAnswer(ImportChoices(ignored=(column.title,)))])

    def is_variation_alias(self, column: SheetColumn) -> bool:
        """Return whether a column is just a second name for the variation, as in the exports of evaluation tools."""
        [(values, pairs)] = self.rows.select(
            f"count(DISTINCT {column.text}), count(DISTINCT ({column.text}, variation))"
        )
        return bool(values == pairs == self.variation_count)

    def _check_crossovers(self) -> Iterator[ImportQuestion]:
        """Report that the unit column is wrong, if most of its values occur in several variations."""
        unit = self.layout.roles.get("unit")
        if unit is None:
            return
        [(share,)] = self._aggregate(
            "SELECT min(variation) <> max(variation) AS is_crossing FROM {rows} GROUP BY unit", "avg(is_crossing::INT)"
        )
        if (share or 0) > 0.5:  # noqa: PLR2004 - most
            yield ImportQuestion(
                f"{share:.0%} of the values of {cite(unit.column.title)} occur in several variations, so that column "
                "is not the unit. If all variations answered the same inputs, that needs a paired test: use "
                "evidence gate. If something else was assigned, name it with --unit, or use --rows-are-units.",
                (),
            )

    def _check_aggregated_rows(self) -> Iterator[ImportQuestion]:
        """Ask whether rows are totals of many units, unless the table clearly has a unit.

        The signs are a column such as `users`, or round times that each have equally many rows in every variation.
        """
        unit = self.layout.roles.get("unit")
        is_unit_declared = self.choices.rows_are_units or "unit" in self.choices.columns
        # A column that is just called `id` does not prove that rows are units, since rows of totals may have IDs too.
        if is_unit_declared or (unit and leaf_name(unit.column.title) != "id"):
            return
        advice = (
            "so rows look like totals of many units. "
            "Export one row per unit or call instead, unless each row already is a unit."
        )
        answers = [ImportAnswer(ImportChoices(rows_are_units=True))]

        for title in self.layout.numbers:
            if names.COUNT_OF_UNITS.fullmatch(leaf_name(title)):
                yield ImportQuestion(f"There is a column {cite(title)}, {advice}", answers)
        time = self.layout.roles.get("time")
        # Totals per minute, hour or day have times in whole minutes.
        if time and self._is_whole(f"epoch({time.value}) / 60") and self._is_balanced(time.value):
            yield ImportQuestion(
                f"Each {cite(time.column.title)} has the same few rows for every variation, {advice}", answers
            )

    def _check_paired_design(self) -> Iterator[ImportQuestion]:
        """Ask about a column whose values occur equally often in all variations, as the cases of an evaluation do."""
        for column in self._label_columns:
            if self._is_balanced(column.text):
                yield ImportQuestion(
                    f"Each value of {cite(column.title)} occurs equally often in every variation, as if all "
                    "variations had answered the same inputs. That needs a paired test: use evidence gate. "
                    "If the column means nothing, ignore it.",
                    [ImportAnswer(ImportChoices(ignored=(column.title,)))],
                )

    def _is_balanced(self, value: str) -> bool:
        """Return whether nearly every value occurs equally often in each variation. Randomization rarely gives that."""
        # `n` counts the rows of one value in one variation. A value is "even" if all variations have the same small
        # `n`.
        cells = (
            f"SELECT {value} AS value, count(*) AS n FROM {{rows}} WHERE value IS NOT NULL GROUP BY value, variation"
        )
        is_even = f"count(*) = {self.variation_count} AND min(n) = max(n) AND max(n) <= {_MAX_REPEATS}"
        values = f"SELECT {is_even} AS is_even FROM ({cells}) GROUP BY value"
        [(count, share)] = self._aggregate(values, "count(*), avg(is_even::INT)")
        return self.variation_count > 1 and count >= _MIN_VALUES and share >= _NEARLY_ALL

    def _check_clusters(self) -> Iterator[ImportQuestion]:
        """Ask about signs of cluster randomization: a column whose values each have several units in one variation.

        If 20 accounts were assigned and have 50 rows each, the sample size is 20, not 1,000.
        """
        if self.variation_count <= 1:
            return
        for column in self._label_columns:
            # A value is "shared" if several units have it, and "pure" if all its rows are in one variation.
            values = f"""
                SELECT min(variation) = max(variation) AS is_pure, min(unit) <> max(unit) AS is_shared FROM {{rows}}
                WHERE {column.cell} IS NOT NULL GROUP BY {column.cell}"""
            pure = "count_if(is_shared AND is_pure)"
            [(count, shared, pure_count)] = self._aggregate(values, f"count(*), count_if(is_shared), {pure}")
            is_clustered = (shared or 0) >= _MIN_VALUES and pure_count >= _NEARLY_ALL * shared
            if is_clustered and self._is_beyond_chance(pure_count):
                yield ImportQuestion(
                    f"Each of the {count:,} values of {cite(column.title)} has its rows in one variation. If these "
                    "values were assigned, they are the units, and counting rows would overstate the evidence.",
                    [
                        ImportAnswer(ImportChoices({"unit": column.title})),
                        ImportAnswer(ImportChoices(ignored=(column.title,))),
                    ],
                )

    def _is_beyond_chance(self, pure_values: int) -> bool:
        """Return whether chance is unlikely to explain that `pure_values` groups of units each have only one variation.

        In a 50:50 split, two units share a variation with probability 0.5, and ten pairs all do with probability 0.001.
        In a 99:1 split, two units share a variation with probability 0.98, so the pattern proves nothing.
        """
        [(match_probability,)] = self._aggregate(
            "SELECT count(*) / sum(count(*)) OVER () AS share FROM {rows} GROUP BY variation", "sum(share * share)"
        )
        # The first condition rules out a split in which one variation has nearly all rows.
        return bool(match_probability < _NEARLY_ALL**2 and match_probability**pure_values < FALSE_POSITIVE_RATE)

    def _aggregate(self, query: str, columns: str) -> list[tuple[Any, ...]]:
        """Aggregate the result of a query, in which `{rows}` stands for the table."""
        before, _, after = query.rpartition("{rows}")
        return replace(self.rows, rows=f"({before}{self.rows.rows}{after})").select(columns)
