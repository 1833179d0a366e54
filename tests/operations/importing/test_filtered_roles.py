"""A column that `--where` filters keeps its role."""

import pytest

from operations.importing.choices import parse_condition
from tests.support.importing_user import tickets

pytestmark = pytest.mark.slow


def planned(user, where, metrics=(), **columns):
    plan = user.plan(tickets(60, **columns), where=tuple(map(parse_condition, where)), metrics=metrics)
    assert plan.questions == []
    return plan


def roles(plan):
    return {role: parsed.column.title for role, parsed in plan.tables[0].layout.roles.items()}


@pytest.mark.parametrize(
    "where",
    ["ticket!=t7", "variation!=third", "time!=2026-06-08T00:00:00Z", "model!=mini", "model=large", "status!=timeout"],
)
def test_each_role_stays(user, where):
    plan = planned(
        user,
        [where],
        model=lambda _, x: ("large", "small", "mini")[int(3 * x)],
        status=lambda _, x: ("ok", "ok", "ok", "error", "timeout")[int(5 * x)],
    )
    assert roles(plan) == dict(unit="ticket", variation="variation", time="time", model="model", failed="status")  # noqa: C408


@pytest.mark.parametrize(("where", "metrics"), [("cost!=0", ()), ("solved=1", ("solved", "cost"))])
def test_a_metric_stays_a_metric(user, where, metrics):
    plan = planned(user, [where], metrics, cost=lambda _, x: round(x, 1))
    assert [metric.name for metric in plan.starters[0].contract.all_metrics] == ["solved", "cost"]


def test_a_column_with_one_value_left_is_no_metric_and_yields_its_role(user):
    columns = {"account": lambda n, _: "ab"[n < 6], "session": lambda n, _: f"s{n}", "bot": lambda n, _: int(n == 9)}
    plan = planned(user, ["account=a", "bot=0"], ticket=None, **columns)
    assert roles(plan)["unit"] == "session"
    assert [*plan.tables[0].layout.numbers] == ["solved"]


def test_empty_cells_are_no_second_value(user):
    plan = planned(user, ["refunded!=1"], refunded=lambda n, _: (0, 1, "")[n % 3])
    assert [*plan.tables[0].layout.numbers] == ["solved"]


def test_several_chosen_experiments_are_not_asked_about_again(user):
    plan = planned(user, ["experiment=a", "experiment=b"], experiment=lambda n, _: "abc"[n % 3])
    assert roles(plan)["unit"] == "ticket"
