"""`--before` takes each unit's history from a column."""

from random import Random
from statistics import fmean

import pytest

from contracts.errors import SettingsError
from tests.support.importing_user import tickets
from tests.support.readout.releases import said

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


@pytest.mark.nightly
def test_cuped_false_breaks_no_import_and_the_earlier_values_stay_in_the_readout(user):
    rows = orders(lead=2)
    user.imports("shop.csv", *rows, before=(("revenue", "revenue_before"),))
    control, candidate = (fmean(filter(None, (row["revenue_before"] for row in rows[arm::2]))) for arm in (0, 1))
    values = f"revenue was {candidate:.1f} in candidate, against {control:.1f} in control"
    assert values in said(user.readout("shop"))

    file = user.settings.flags / "shop.yaml"
    file.write_text(file.read_text().replace("goal: increase", "goal: increase, cuped: false"))
    user.imports("shop.csv")
    user.imports("other.csv", *tickets(20), flag="other")
    user.imports("other.csv", *tickets(30), flag="other", replaces=True)  # imports shop.csv again

    result = user.readout("shop")
    assert (result.metrics[0].verdict, result.metrics[0].cuped_width) == ("better", None)
    assert f"{values}. With cuped: false" in said(result)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("count", "earlier", "reason"),
    [
        (600, lambda _, value: value, None),
        (600, lambda n, value: 20_000 if n == 8 else value, "a few extreme values, up to 20,000,"),
        (600, lambda *_: 0, "all its values are equal"),
        (600, lambda n, _: n // 2 % 2, "it would narrow the interval by under 1%"),
        (190, lambda _, value: value, "a variation has fewer than 100 values"),
    ],
)
def test_an_unused_history_has_one_line_with_the_reason(user, count, earlier, reason):
    rows = [row | {"revenue_before": earlier(n, row["revenue_before"])} for n, row in enumerate(orders()[:count])]
    user.imports("shop.csv", *rows, before=(("revenue", "revenue_before"),))
    result = user.readout("shop")
    lines = [note for note in result.notes if "history" in note]
    assert [f"of revenue is not used: {reason}" in line for line in lines] == ([True] if reason else [])
    assert (result.metrics[0].cuped_width is None) == bool(reason)

    if "cap: p99" in "".join(lines):
        file = user.settings.flags / "shop.yaml"
        file.write_text(file.read_text().replace("goal: increase", "goal: increase, cap: p99"))
        user.imports("shop.csv")
        assert user.readout("shop").metrics[0].cuped_width < 0.5


def test_an_empty_column_is_named(user):
    rows = [row | {"revenue_before": ""} for row in orders()[:20]]
    user.imports("shop.csv", *rows, before=(("revenue", "revenue_before"),))
    assert "no history: the column 'revenue_before' of --before has no values" in "\n".join(user.notes)
