"""Measures the two costs of an export's round that could grow faster than the new data. It needs no broker.

The first is an hour of `requests`, per event, for a small and a large hour. The second is the search for links in one
of 48 partitions at 2,000 events per second, on synthetic hashes: the mean round after one hour of a day, and after 23.

python -m benchmarks.speed.export_growth [--events 1000000 7000000] [--only requests|links]
"""

import argparse
import time
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa

from benchmarks.workloads.first_release import flag_file
from contracts.durations import HOUR
from contracts.flags import Contract, load_contract
from export.destination.table import write_file
from export.index.hash_store import HashStore
from export.index.links import find_links
from export.index.recent_subjects import RecentSubjects
from export.index.record_hashes import HOURS_PER_DAY, Hasher, Records, SubjectKind
from export.rows.call_reader import CallReader
from export.rows.call_tables import call_tables
from export.rows.hour_rows import divide_by_file
from export.rows.request_rules import Reports, Trait, read_rules
from export.specs import EVENTS
from sinks.formats.parquet import ROW_GROUP_ROWS

_DAY: Final = 20_000
_HOUR: Final = _DAY * HOURS_PER_DAY
_ROUNDS_PER_HOUR: Final = 12
_REQUESTS_PER_ROUND: Final = 2_000 * 300 // 48 * 3 // 7  # a request has two events, and every third has an outcome
_SHARE_ACROSS_HOURS: Final = 0.001

_EVENTS: Final = """
    WITH events AS (
        SELECT range // 7 * 3 + range % 7 // 2 % 3 AS request, if(range % 7 = 6, 2, range % 7 % 2) AS part FROM range($events)
    )
    SELECT
        $flag AS flag_key, 'user_' || request // 5 AS unit_id, if(request // 5 % 2 = 0, 'control', 'candidate') AS variation,
        if(part = 0, 'exposure', 'outcome') AS kind, ['exposed', 'ai_model_call', 'task_done'][part + 1] AS event,
        md5(request::TEXT) || ['', '.call', '.done'][part + 1] AS event_id,
        make_timestamptz($start + (request * 7 / 3 / $events * 3.5e9)::BIGINT + part * 1000000) AS event_time,
        [MAP {}, MAP {'latencyMs': hash(request) % 3000, 'estimatedCost': 0.01, 'outputTokens': 200}, MAP {'solved': 1}][part + 1] AS "values",
        if(part = 0, 'gpt-4o', NULL) AS model_route, $version AS contract_version, request AS "offset"
    FROM events
"""  # noqa: E501


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.export_growth", description=description)
    parser.add_argument("--events", type=int, nargs=2, default=[1_000_000, 7_000_000], help="in the two hours")
    parser.add_argument("--only", choices=["requests", "links"])
    options = parser.parse_args()

    print("| CPU time | small | large | ratio |\n|---|---:|---:|---:|")
    if options.only != "links":
        small, large = (min(_time_requests(events)) / events * 1e6 for events in options.events)
        print(
            f"| an hour of `requests`, per event | {small:.2f} µs | {large:.2f} µs | {large / small:.2f} |", flush=True
        )
    if options.only != "requests":
        by_hour = [*_time_links()]
        small, large = by_hour[1] * 1e3, by_hour[-1] * 1e3
        print(f"| a round's links in one partition | {small:.0f} ms | {large:.0f} ms | {large / small:.2f} |")


def _time_requests(events: int) -> Iterator[float]:
    """Yield for three runs the CPU seconds from a file of `events_once` to the file of `requests`."""
    [(name, text)] = flag_file().flags.items()
    contract = load_contract(text, name)
    reports = Reports.LATENCY | Reports.COST | Reports.OUTPUT_TOKENS
    rules = read_rules([contract], [Trait(contract.version, "control", "ai_model_call", 0, reports)], answers=())

    with TemporaryDirectory() as directory:
        scratch = Path(directory)
        write_file(scratch / "events", EVENTS, "", _make_events(contract, events))

        for _ in range(3):
            began = time.process_time()
            reader = CallReader(lambda _: (scratch / "events").read_bytes(), rules)
            calls = reader.read(["events"], [], events * 6 // 7, scratch)
            for spec, batches in call_tables(calls, [_HOUR], rules, scratch):
                with divide_by_file(spec, batches, [[_HOUR]], scratch) as rows_of:
                    write_file(scratch / spec.name, spec, "", rows_of(0))
            yield time.process_time() - began


def _make_events(contract: Contract, events: int) -> Iterator[pa.Table]:
    parameters = {"events": events, "flag": contract.flag_key, "version": contract.version, "start": _HOUR * HOUR}
    with duckdb.connect(config={"threads": 1}) as connection:
        for rows in connection.sql(_EVENTS, params=parameters).to_arrow_reader(ROW_GROUP_ROWS):
            absent = {name: pa.nulls(len(rows), kind) for name, kind in EVENTS.columns.items()}
            yield pa.table(absent | dict(zip(rows.column_names, rows.columns, strict=True)))


def _time_links() -> Iterator[float]:
    """Yield for each hour of a first day the mean CPU seconds of its rounds."""
    chance = np.random.default_rng(0)
    database, store, recent = Hasher().database, HashStore(), RecentSubjects()
    recent.expire(_HOUR)
    sums = dict.fromkeys(range(_HOUR, _HOUR + HOURS_PER_DAY), 0)
    names: dict[str, list[int]] = {}

    for hour in [*sums]:
        used = 0.0
        for number in range(_ROUNDS_PER_HOUR):
            records = _make_hashes(chance, hour, has_earlier_calls=hour > _HOUR and number == 0)
            store.add(f"{hour} {number}", records, 0, None)
            names[f"{hour} {number}"] = np.unique(records.hour).tolist()
            for own in names[f"{hour} {number}"]:
                sums[own] += int(records.content[records.hour == own].sum())

            began = time.process_time()
            found = find_links(database, [_DAY], recent.entries(sums, partial(_read, store, names)), ())
            used += time.process_time() - began

        if len(found.links) != 2 * (hour - _HOUR) + 2 * (hour > _HOUR):
            raise RuntimeError("each hour must be linked with its neighbours, by calls and by requests")
        yield used / _ROUNDS_PER_HOUR


def _make_hashes(chance: np.random.Generator, hour: int, *, has_earlier_calls: bool) -> Records:
    """Return the exposures, call outcomes and other outcomes of a round. Each request has an ID."""
    count = _REQUESTS_PER_ROUND
    units, calls, requests = chance.integers(1, 2**62, (3, count))
    hours = np.full(2 * count + count // 3, hour, np.uint32)
    if has_earlier_calls:  # these began before the full hour, and each was retried after it
        crossing = round(count * _ROUNDS_PER_HOUR * _SHARE_ACROSS_HOURS)
        hours[:crossing] -= 1
        units[-crossing:], requests[-crossing:] = units[:crossing], requests[:crossing]

    subjects = np.zeros((len(hours), 4), np.uint64)
    subjects[:, 0] = SubjectKind.COPY.subjects(*chance.integers(1, 2**62, (2, len(hours))))
    subjects[: 2 * count, 1] = np.tile(SubjectKind.CALL.subjects(units, calls), 2)
    subjects[:count, 2] = SubjectKind.REQUEST.subjects(units, requests)
    content = chance.integers(0, 2**29, len(hours), np.uint32) << 3
    return Records(hours, content, subjects, np.resize(units.astype(np.uint32) & ~np.uint32(1), len(hours)))


def _read(store: HashStore, names: dict[str, list[int]], hours: Collection[int]) -> Iterator[Records]:
    for name, own_hours in names.items():
        if any(hour in hours for hour in own_hours) and (records := store.read(name, hours)):
            yield records


if __name__ == "__main__":
    main()
