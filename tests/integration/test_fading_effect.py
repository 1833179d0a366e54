"""A test of three weeks whose effect fades, from Kafka to the readout, its page and the analysts' table."""

import json
import random

import duckdb
import pytest

from contracts.durations import DAY, SECOND
from contracts.times import format_time
from operations.publishing import SyntheticMessage
from runtime.clock import Clock

pytestmark = pytest.mark.nightly

FLAG = """\
flag:
  key: route
  type: string
  variations: {control: gpt-4o, candidate: gpt-4.1}
  assignment: {unit: user}
experiment:
  key: route_test
  allocation: {control: 0.5, candidate: 0.5}
  metrics:
    solved:
      {event: task_done, field: solved, kind: mean, aggregate: mean, goal: increase, window: 28d, minimumWindow: 1d}
  factWindow: 1d
  primaryMetric: solved
"""
MODELS = {"control": "gpt-4o", "candidate": "gpt-4.1"}
GAINS = (0.22, 0.05, -0.04)
USERS_PER_WEEK = 1_400


def three_weeks(now):
    """Yield the events of new users. Each variation solves exactly its share of each week's tasks."""
    begin = (now // DAY - 22) * DAY
    for week, gain in enumerate(GAINS):
        ranks = random.Random(week).sample(range(USERS_PER_WEEK // 2), USERS_PER_WEEK // 2)  # noqa: S311 - test data
        for number in range(USERS_PER_WEEK):
            variation = [*MODELS][number % 2]
            is_solved = ranks[number // 2] < round(len(ranks) * (0.6 + gain * (number % 2)))
            time = begin + 7 * DAY * week + 7 * DAY * number // USERS_PER_WEEK
            yield from visit(f"user_{week}_{number}", variation, time, now, solved=is_solved)
    for number in range(10):  # completes the last day in both partitions
        yield from visit(f"next_{number}", [*MODELS][number % 2], begin + 21 * DAY + DAY // 2, now, solved=True)


def visit(unit, variation, time, now, *, solved):
    exposure = {"event": "asked", "assignmentUnit": "user", "modelRoute": MODELS[variation]}
    for kind, at, fields in (
        ("exposure", time, exposure),
        ("outcome", time + SECOND, {"event": "task_done", "solved": solved}),
    ):
        event = {"flagKey": "route", "unitId": unit, "variation": variation, "timestamp": format_time(at), **fields}
        yield SyntheticMessage(kind, unit.encode(), json.dumps(event).encode(), now // 1000)


def test_a_fading_effect_is_named_drawn_and_exported(bootstrap, deploy, tmp_path):
    deployment = deploy(bootstrap, flag=FLAG)
    deployment.publish(three_weeks(Clock().now()))
    deployment.read_to_end()

    deployment.evidence("readout", "route", "--html", str(tmp_path / "page.html"))
    page = (tmp_path / "page.html").read_text()
    assert "Expand candidate" in page
    assert "has changed from +22.0 points in the first 7 days to −4.0 points" in page
    assert page.index("<em>+22.0</em>") < page.index("<em>+5.0</em>") < page.index("<em>−4.0</em>")

    exported = deployment.evidence("export", "tables", "--to", str(tmp_path / "tables"))
    assert exported.returncode == 0, exported.stderr
    table = duckdb.read_parquet(f"{tmp_path}/tables/results_over_time/*.parquet")
    weeks = table.filter("basis = 'calendar' AND span = 'week'").order("from_time").select("effect").fetchall()
    assert [effect for (effect,) in weeks] == pytest.approx(GAINS)
    [(explanation,)] = duckdb.read_parquet(f"{tmp_path}/tables/results/*.parquet").select("explanation").fetchall()
    assert "plan with the latest figure" in explanation
