"""Measures what everyday questions cost near the end of a four-week test, with default settings.

The traffic is that of `third_day`. 27 days of 20 events per second make 47 million events, and take 10 GB of disk.
Plain queries read the Parquet files alone, without open events, duplicates or checks: they are the limit of speed.

python -m benchmarks.speed.fourth_week [RATE] [--partitions 3] [--days 27]
"""

import argparse
import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Final

import duckdb

from benchmarks.harness.testbed import run_evidence, running, start_testbed
from benchmarks.speed.third_day import Visits
from benchmarks.workloads.first_release import FLAG_KEY, begin_test, flag_file
from contracts.durations import SECOND
from operations.readout_jobs.stored import MIN_STORED_COST, read_stored
from sinks.storage import open_storage
from tests.support.waiting import until

_METRICS: Final = """
    WITH units AS (
        SELECT
            unit_id, variation, avg(values['solved']) AS solved, avg(values['latencyMs']) AS latency,
            avg(values['estimatedCost']) AS cost
        FROM events_once
        GROUP BY ALL
    )
    SELECT variation, avg(solved), quantile_cont(latency, 0.95), avg(cost) FROM units GROUP BY ALL
"""
_SPEND: Final = "SELECT sum(values['estimatedCost']) FROM events_once WHERE event = 'ai_model_call' AND {}"
_LAST_WEEK: Final = _SPEND.format("date_trunc('week', event_time) = date_trunc('week', now() - INTERVAL 7 DAY)")

_QUERIES: Final = {
    "five rows of `events_once`": "FROM events_once LIMIT 5",
    "the spend of the last three hours": _SPEND.format("event_time > now() - INTERVAL 3 HOUR"),
    "last week's spend": _LAST_WEEK,
    "a mean of `units_…`": "SELECT variation, avg(solved) FROM units_chat GROUP BY ALL",
    "a mean of `comparison_…`": "SELECT variation, weighted_avg(solved, weight) FROM comparison_chat GROUP BY ALL",
}


def main() -> None:
    """Run the benchmark with the options of the command line."""
    description = (__doc__ or "").split("\n")[0]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.fourth_week", description=description)
    parser.add_argument("rate", nargs="?", type=int, default=20, help="events per second")
    parser.add_argument("--partitions", type=int, default=3)
    parser.add_argument("--days", type=float, default=27, help="of history")
    options = parser.parse_args()
    experiment = timedelta(days=options.days)

    with start_testbed() as testbed:
        topics = testbed.prepare("fourth", flag_file(), (), partitions=options.partitions)
        with testbed.run(topics) as deployment:
            begin_test(deployment.lake, experiment + timedelta(minutes=1))
            measure(deployment.settings, Visits(topics, options.rate, since=time.time() - experiment.total_seconds()))


def measure(settings: Mapping[str, str], visits: Visits) -> None:
    """Publish the history, and print the table."""
    visits.catch_up()
    print("| question | CPU seconds | peak MB |\n|---|---:|---:|")
    _measure(settings, f"the worker's backlog of {visits.events:,} events", "worker", "--stop-at-end")

    _measure_plain(settings, "three metrics", _METRICS)
    readout_s = _measure(settings, "`evidence readout`", "readout", FLAG_KEY)
    if readout_s > 2 * MIN_STORED_COST / SECOND:  # the responder may not store a quicker readout
        _store_comparison(settings)
    _measure(settings, "`evidence readout --max-age 6h`", "readout", FLAG_KEY, "--max-age", "6h")
    _measure(settings, "`evidence release status`", "release", "status", FLAG_KEY)

    _measure_plain(settings, "last week's spend", _LAST_WEEK)
    for name, query in _QUERIES.items():
        _measure(settings, name, "query", query)
    _measure(settings, "five rows with `--since 1d`", "query", "--since", "1d", "FROM events_once LIMIT 5")

    _measure(settings, "`evidence plan`", "plan", FLAG_KEY)
    _measure(settings, "`evidence backtest`", "backtest", FLAG_KEY)
    _measure(settings, "`evidence verify --since 12h`", "verify", "--since", "12h")
    _measure(settings, "`evidence forget` of one user", "forget", f"user_{visits.user_at(visits.until):08}")


def _store_comparison(settings: Mapping[str, str]) -> None:
    storage = open_storage(settings["EVIDENCE_LAKE"])
    with running(settings) as programs:
        programs.start("evidence_pipeline", "respond")
        until(lambda: read_stored(storage, FLAG_KEY), 3_600, "the responder's comparison")


def _measure(settings: Mapping[str, str], name: str, *arguments: str) -> float:
    """Print what a command takes, and return its CPU seconds."""
    usage = run_evidence(settings, *arguments)
    print(f"| {name} | {usage.cpu:,.1f} | {usage.peak / 1e6:,.0f} |", flush=True)
    return usage.cpu


def _measure_plain(settings: Mapping[str, str], name: str, query: str) -> None:
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        connection.read_parquet(f"{settings['EVIDENCE_LAKE']}/tables/events/*/*.parquet").create_view("events_once")
        began = time.process_time()
        connection.sql(query).fetchall()
        print(f"| a plain query of {name} | {time.process_time() - began:,.1f} | |", flush=True)


if __name__ == "__main__":
    main()
