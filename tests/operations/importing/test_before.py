"""`--before` takes each unit's history from a column."""

from random import Random

import pytest

from contracts.errors import SettingsError
from tests.support.importing_user import tickets

pytestmark = pytest.mark.slow


def orders(lead=1, **columns):
    def habit(number):
        return Random(number).lognormvariate(3, 0.9) * (lead if number % 2 else 1)  # noqa: S311 - test data

    return tickets(
        1_000,
        solved=None,
        revenue=lambda n, x: round(habit(n) * (0.9 + x / 5) * (1.1 if n % 2 else 1), 2),
        revenue_before=lambda n, _: round(habit(n), 2) if n % 20 > 1 else "",
        **columns,
    )


@pytest.mark.parametrize("columns", [{}, {"time": None, "ticket": None}])
def test_a_column_from_before_the_test_narrows_the_interval_and_adds_to_no_value(user, columns):
    rows = orders(**columns)
    user.imports("shop.csv", *rows, flag="shop", before=(("revenue", "revenue_before"),), rows_are_units=bool(columns))
    [revenue] = user.readout("shop").metrics
    assert (revenue.verdict, revenue.relative) == ("better", pytest.approx(0.1, abs=0.04))
    assert revenue.cuped_width < 0.5
    assert revenue.control_value == pytest.approx(sum(row["revenue"] for row in rows[::2]) / 500)


def test_the_importer_offers_the_option(user):
    [question] = user.plan(orders(lead=2)).questions
    assert str(question.answers[0]) == "--before revenue=revenue_before"

    user.imports("shop.csv", *orders())
    assert "--before revenue=revenue_before narrows the interval" in "\n".join(user.notes)


def test_a_name_that_is_no_metric_imports_nothing(user):
    with pytest.raises(SettingsError, match="is no metric"):
        user.imports("shop.csv", *orders(), before=(("sales", "revenue_before"),))
    assert not user.settings.flags.exists()


def test_a_later_file_adds_the_history_of_its_units(user):
    rows = orders()
    options = {"flag": "shop", "before": (("revenue", "revenue_before"),)}
    user.imports("first.csv", *rows[:400], **options)
    user.imports("second.csv", *rows[400:], **options)
    assert user.readout("shop").metrics[0].cuped_width < 0.5
