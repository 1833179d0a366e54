"""Tests whether a column differs between the variations. If an unused column differs, the import asks about it.

Each measure of the column, such as its mean, gets a two-sided z-test with a Bonferroni correction. For example, four
measures of two variations are each tested at 0.003 / 4, which takes a difference of 3.4 standard errors.
"""
# ruff: noqa: S608 - SQL is composed of our own names, and texts that `literal` escaped

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from statistics import NormalDist
from typing import Final, NamedTuple

from contracts.text.formatting import amount
from contracts.wire.column_names import leaf_name
from operations.importing.columns import MAX_VARIATIONS, frequent_values
from operations.importing.names import IDENTIFIER
from sinks.sql_text import literal
from unit_metrics.files.sheets import DataSheet, SheetColumn
from unit_metrics.files.text import cite

FALSE_POSITIVE_RATE: Final = 0.003
"""The probability that a column is reported as differing although it does not: three standard errors."""

_MAX_ROWS: Final = 200_000  # texts are compared on a sample of this size, which shows any relevant difference


class _Measure(NamedTuple):
    """A statistic of a column that is compared between the variations."""

    per_unit: str
    """An aggregate in SQL."""
    describe: Callable[[float], str] | None = None
    """Formats the measure's mean for a message; None if the figure would mean nothing to users."""


class _VariationMoments(NamedTuple):
    name: str
    units: float
    mean: float
    variance: float


class ColumnDifferences:
    """Compares a table's columns between variations. The table needs the columns `unit` and `variation`.

    Each unit counts once.
    """

    def __init__(self, rows: DataSheet) -> None:
        self._rows = rows

    @cached_property
    def _sample(self) -> DataSheet:
        """The rows, or a sample of their units that has at most about 200,000 rows."""
        rows = self._rows
        [(count,)] = rows.select("count(*)")
        if count < _MAX_ROWS:
            return rows
        return replace(rows, rows=f"(FROM {rows.rows} WHERE hash(unit) % {count // _MAX_ROWS + 1} = 0)")

    def in_number(self, value: str) -> str | None:
        """Describe how a numeric column differs between the variations; None if the difference is not significant.

        Each measure aggregates a unit's rows, and the variations' means of that aggregate are compared.
        """
        # Leave out infinite and huge values, whose variance would overflow.
        finite = f"CASE WHEN abs({value}) < 1e100 THEN {value} END"
        return _describe_difference(
            self._rows,
            [
                _Measure(f"avg({finite})", amount),
                _Measure(f"sum({finite})", lambda mean_sum: f"{amount(mean_sum)} per unit"),
                _presence(value),
                _Measure(f"avg(asinh({finite}))"),  # an outlier does not hide a difference here
            ],
        )

    def in_text(self, column: SheetColumn) -> str | None:
        """Describe how a text column differs between the variations; None if the difference is not significant."""
        # For an ID column, compare only how often it is filled. In a file that is sorted by variation, the IDs
        # themselves differ for no relevant reason.
        if IDENTIFIER.fullmatch(leaf_name(column.title)):
            return _describe_difference(self._sample, [_presence(column.text)])

        values = frequent_values(self._sample, column, MAX_VARIATIONS + 1)
        measures = [_share(column, value, is_category=len(values) <= MAX_VARIATIONS) for value in values]
        # The first number in the text, such as 120 in "120 ms".
        number = rf"try_cast(regexp_extract({column.text}, '\d{{1,15}}(\.\d+)?') AS DOUBLE)"
        length = _Measure(f"avg(length({column.text}))", lambda mean: f"{mean:,.1f} characters")
        return _describe_difference(
            self._sample, [*measures, _presence(column.text), length, _Measure(f"avg(asinh({number}))")]
        )


def _describe_difference(sheet: DataSheet, measures: Sequence[_Measure]) -> str | None:
    """Describe the first measure that differs significantly between the variations; None if none differs.

    Each measure is aggregated per unit first. A measure with figures to show is preferred to one without.
    """
    # The columns m0, m1, … have the measures of each unit. A result row has a variation, and their moments.
    cells = ", ".join(f"{measure.per_unit} AS m{index}" for index, measure in enumerate(measures))
    units = replace(sheet, rows=f"(SELECT variation, {cells} FROM {sheet.rows} GROUP BY variation, unit)")
    moments = ", ".join(f"[count(m{index}), avg(m{index}), var_pop(m{index})]" for index in range(len(measures)))
    rows = units.select(f"variation, {moments}", "GROUP BY variation ORDER BY variation")
    # Bonferroni correction: k variations give k - 1 independent tests for each measure.
    test_count = len(measures) * max(len(rows) - 1, 1)
    critical_z = -NormalDist().inv_cdf(FALSE_POSITIVE_RATE / 2 / test_count)

    description = None
    for index, measure in enumerate(measures, 1):
        all_variations = [_VariationMoments(row[0], *row[index]) for row in rows]
        variations = [variation for variation in all_variations if variation.units]
        if _max_z_score(variations) <= critical_z:
            continue
        if measure.describe:
            return ", ".join(f"{measure.describe(variation.mean)} in {variation.name}" for variation in variations)
        description = "in how its values are distributed"
    return description


def _presence(value: str) -> _Measure:
    """Return a measure of how often a value is filled in."""
    return _Measure(f"avg(({value} IS NOT NULL)::INT)", lambda share: f"{share:.1%} filled")


def _share(column: SheetColumn, value: str, *, is_category: bool) -> _Measure:
    """Return a measure of how often a column has this value.

    Messages quote the value only if it is a category, since other values may be IDs or prompts.
    """
    per_unit = f"avg(({column.text} IS NOT DISTINCT FROM {literal(value)})::INT)"
    return _Measure(per_unit, (lambda share: f"{share:.1%} {cite(value)}") if is_category else None)


def _max_z_score(variations: Sequence[_VariationMoments]) -> float:
    """Return the greatest z-score of one variation's mean against the mean of all other variations."""
    if len(variations) <= 1:
        return 0.0
    units = sum(variation.units for variation in variations)
    mean = sum(variation.units * variation.mean for variation in variations) / units
    squares = sum(variation.units * (variation.variance + (variation.mean - mean) ** 2) for variation in variations)
    variance = squares / units
    if variance <= (1e-9 * mean) ** 2:  # the values differ only by rounding
        return 0.0
    z_scores = []
    for variation in variations:
        # The standard error of the difference between a part's mean and the mean of the whole.
        standard_error = math.sqrt(variance * (1 / variation.units - 1 / units))
        z_scores.append(abs(variation.mean - mean) / standard_error)
    return max(z_scores)
