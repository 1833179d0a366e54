"""The model calls of a release, each with the result that control would give.

All random numbers are drawn here, before any variation is assigned. So an equal candidate is exactly equal, and what
the owner does cannot change who comes.
"""

import csv
import math
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from benchmarks.releases.scenario import BEGIN, LAST_DAY, TEST_DAY, Scenario

Values = npt.NDArray[np.float64]

Calls = np.recarray
"""A row is a call, in order of time. `draw_calls` names the columns."""

RETRY_CHANCE: Final = 0.25

_CONVERSATIONS: Final = 6_500
_USERS: Final = 5_000
_ACCOUNTS: Final = 180
_DAILY_USERS: Final = 0.08
"""Share of users with one call per day. The others have one in ten days."""
_EMPLOYEE_CALLS: Final = 180
_SCRIPT_CALLS: Final = 3_000
_MINUTE: Final = 1 / 1_440


def draw_calls(scenario: Scenario, rng: np.random.Generator, tails: Values | None = None) -> Calls:
    """Return all calls until the last day. Costs and latencies are log-normal, or drawn from `tails`."""
    unit, day, ease = _conversations(scenario, rng) if scenario.unit == "conversation" else _users(scenario, rng)

    # Employees come once, before the test, and are no random sample.
    first_employee = len(ease)
    unit = np.append(unit, first_employee + np.arange(_EMPLOYEE_CALLS))
    day = np.append(day, rng.uniform(0, TEST_DAY, _EMPLOYEE_CALLS))
    ease = np.append(ease, np.full(_EMPLOYEE_CALLS, 0.25))

    units = len(ease)
    count = len(unit)
    progress = day / LAST_DAY - 0.5
    size = rng.lognormal(0, 0.2, units)[unit] * (1 + scenario.drift * progress)
    columns = {
        "day": day,
        "unit": unit,
        "is_employee": unit >= first_employee,
        "bucket": rng.random(units)[unit],  # the flag service assigns the candidate below its share
        "plan": rng.choice(["free", "team", "enterprise"], units, p=[0.5, 0.3, 0.2])[unit],
        "region": rng.choice(["america", "europe", "asia"], units)[unit],
        "solve_chance": 0.48 + ease[unit] + scenario.drift * progress + 0.04 * _is_weekend(day),
        "cost": 0.01 * size * _skewed(rng, count, 0.6, tails),
        "latency": 1_500 * size * _skewed(rng, count, 0.4, tails),
        # Something happens if its draw is below its chance.
        "solve_draw": rng.random(count),
        "retry_draw": rng.random(count),
        "fallback_draw": rng.random(count),
        "failure_draw": rng.random(count),
        "loss_draw": rng.random(count),
        "feature_draw": np.random.default_rng([scenario.seed, 1]).random(count),  # leaves the other draws as they are
    }
    columns["is_script"] = np.zeros(count, bool)
    calls = np.rec.fromarrays([*columns.values()], names=[*columns])
    if scenario.situation == "script":
        calls = np.concatenate([calls, _script(calls, units)]).view(np.recarray)
    return calls[np.argsort(day)]


def read_tails(file: Path, column: str) -> Values:
    """Return the positive numbers in a column of a CSV file, divided by their median.

    Raises OSError, or ValueError if the column is missing or has no such numbers.
    """
    with file.open(newline="", encoding="utf-8-sig") as lines:
        rows = csv.DictReader(lines)
        if column not in (rows.fieldnames or ()):
            raise ValueError(f"{file} has no column {column}; name one of {', '.join(rows.fieldnames or ())}")
        numbers = [float(row[column]) for row in rows if row[column]]

    positive = [number for number in numbers if 0 < number < math.inf]
    if not positive:
        raise ValueError(f"{file} has no positive number in {column}; name another column")
    return np.array(positive) / np.median(positive)


def _script(calls: Calls, unit: int) -> Calls:
    """Return the calls of one unit of control, within an hour of the test's first days."""
    script = calls[~calls.is_employee][:_SCRIPT_CALLS].copy()
    script.unit = unit
    script.day = TEST_DAY + 1 + np.linspace(0, 50 * _MINUTE, len(script))
    script.bucket = 0.999
    script.plan = "free"
    script.region = "europe"
    script.is_script = True
    return script


def _conversations(scenario: Scenario, rng: np.random.Generator) -> tuple[np.ndarray, Values, Values]:
    """Return the unit and time of each call, and how much easier than average each unit is to satisfy."""
    unit = np.repeat(np.arange(_CONVERSATIONS), rng.geometric(0.8, _CONVERSATIONS))
    day = _arrivals(scenario, rng, _CONVERSATIONS)[unit] + rng.uniform(0, 20 * _MINUTE, len(unit))
    return unit, day, rng.uniform(-0.1, 0.1, _CONVERSATIONS)


def _users(scenario: Scenario, rng: np.random.Generator) -> tuple[np.ndarray, Values, Values]:
    """Return the same for users. Daily users are easier, so a variation that gets more of them looks better."""
    if scenario.situation == "accounts":
        unit = np.repeat(np.arange(_ACCOUNTS), rng.poisson(6 * LAST_DAY * rng.lognormal(0, 0.3, _ACCOUNTS)))
        return unit, _arrivals(scenario, rng, len(unit)), rng.uniform(-0.1, 0.1, _ACCOUNTS)

    is_daily = rng.random(_USERS) < _DAILY_USERS
    calls_per_day = np.where(is_daily, 1.0, 0.1)
    unit = np.repeat(np.arange(_USERS), rng.poisson(calls_per_day * LAST_DAY))
    ease = np.where(is_daily, 0.1, -0.1) + rng.uniform(-0.05, 0.05, _USERS)
    return unit, _arrivals(scenario, rng, len(unit)), ease


def _arrivals(scenario: Scenario, rng: np.random.Generator, count: int) -> Values:
    """Return times with a daily and a weekly rhythm."""
    hours = np.arange(LAST_DAY * 24) / 24
    weights = (1 + 0.5 * np.sin(2 * np.pi * hours)) * np.where(_is_weekend(hours), scenario.weekend_traffic, 1)
    if scenario.situation == "office_hours":
        weights *= np.arange(len(hours)) % 24 < 9  # day 0 begins at 09:00
    return rng.choice(hours, count, p=weights / weights.sum()) + rng.random(count) / 24


def _is_weekend(day: Values) -> npt.NDArray[np.bool_]:
    return (BEGIN.weekday() + BEGIN.hour / 24 + day) % 7 >= 5


def _skewed(rng: np.random.Generator, count: int, sigma: float, tails: Values | None) -> Values:
    return rng.lognormal(0, sigma, count) if tails is None else rng.choice(tails, count)
