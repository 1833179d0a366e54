"""Plays the flag of `flag_history.py` through both versions' workers, and asks what its people would ask."""
# ruff: noqa: S608 - the queries have no input

import hashlib
import json
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from benchmarks.versions.differences import Results
from benchmarks.versions.flag_history import FLAG, RELEASES, FlagHistory, Release
from benchmarks.versions.session import Session

_VISITS: Final = (-62, -54, -42, -34, -13, -6, 0)
"""The days on which the worker reads what has come since the last such day. Each release begins on one."""

_WORK: Final = "evidence worker --stop-at-end"
_READOUT: Final = f"evidence readout {FLAG} --json"
_UNITS: Final = f"""evidence query --json "
    SELECT variation, count(*) AS units, count(solved) AS with_value, weighted_avg(solved, weight) AS solved
    FROM comparison_{FLAG} GROUP BY ALL ORDER BY ALL\""""
_FACTS: Final = """evidence query --json "
    SELECT variation, model_route, flags, count(*) AS facts, sum(metrics['cost']) AS cost
    FROM live_facts GROUP BY ALL ORDER BY ALL\""""

_ANALYSIS: Final = (
    *(f"{_READOUT} --experiment {release.key}" for release in RELEASES[:-1]),
    f"evidence backtest {FLAG} --since 70d --json",
    "evidence unit regular_1 --json",
    "evidence doctor --json",
    _FACTS,
    _UNITS,
)
_REPAIRS: Final = (
    "evidence dlq ls --json",
    "evidence dlq replay --reason no_exposure --shift 5h --json",
    _WORK,
    _UNITS,
    _READOUT,
)
_ON_CALL: Final = (_WORK, "evidence signals --json", "evidence status --json", _READOUT, "evidence verify --json")


def compare_history(session: Session, *, has_plan: bool) -> Iterator[Results]:
    """Yield the results of each command. The session is left with an open incident and dead letters."""
    history = FlagHistory(int(time.time()), has_plan)

    def ask(when: str, *commands: str) -> Iterator[Results]:
        for command in commands:
            yield session.run(command, when, subject=command.split()[1])

    session.write(f"flags/{FLAG}.yaml", history.flag_file(RELEASES[0], until=0))
    [created] = ask("at the start", "evidence topics create --partitions 2")
    yield created
    if created.before["exit_code"] or created.after["exit_code"]:  # such as a version that lacks a field of the file
        return

    steps = 0
    for since, until in pairwise(_VISITS):
        release = [release for release in RELEASES if release.changes[0].day <= since][-1]
        session.write(f"flags/{FLAG}.yaml", history.flag_file(release, until))
        if history.has_plan:
            steps = _write_steps(session, history, release, range(since, until), steps)
        session.publish([*history.traffic(release, since, until)])
        yield from ask(f"day {until}", _WORK, _READOUT)

    yield from ask("analysis", *_ANALYSIS)
    if has_plan:
        yield from ask("analysis", f"evidence release status {FLAG} --json", f"evidence release history {FLAG} --json")
    session.publish([*history.outage()])
    yield from ask("outage", *_ON_CALL)
    yield from ask("repairs", *_REPAIRS)


def _write_steps(session: Session, history: FlagHistory, release: Release, days: range, steps: int) -> int:
    """Add the steps of these days to both lakes, and return the new number of steps.

    Commands can take steps only in the present. So these are written as by 0.6.0, which all later versions must read.
    """
    version = _digest(history.flag_file(release, days.stop))
    for day, kind, share in release.changes:
        if day in days:
            step = {"flag_key": FLAG, "experiment_key": release.key, "number": steps + 1, "version": version}
            step |= {"kind": kind, "split": {"share": share}, "status": "verified", "by": "ada"}
            step |= dict.fromkeys(["approved_at", "since", "settled_at"], history.time_of(day))
            session.write(f"own-lake/steps/{_digest(FLAG)}/{steps:06}.json", json.dumps(step))
            steps += 1
    return steps


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
