"""Measures both errors of the guard without a control, on recorded workloads.

    python -m benchmarks.error_rates.own_past CLIENTS.csv.gz m-mid m-small

A row of the file is six hours of one `client`, from `hour` on. It has `requests_per_minute` for each ten minutes, and
evenly spaced quantiles of `input_tokens` and `output_tokens`, separated by spaces. The further arguments select clients
by the start of their names.
"""

import csv
import gzip
import sys
from collections import defaultdict
from itertools import groupby
from operator import itemgetter

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE
from signals.rules.route_traffic import RouteTraffic
from signals.statistics.usual import RouteBaseline
from tests.support.signals.winner import START, WINNER, harmed, signals_of, winner_events

MAX_PER_MINUTE = 30
WARM_UP = 26 * HOUR
TRIALS = 6
SLOT = 10 * MINUTE


def draw_workload(rows, rng):
    """Return a client's events. An output token takes 20 ms, and costs as much as four input tokens."""
    times, inputs, outputs = [], [], []
    for row in rows:
        rates, *tokens = (np.array(row[name].split(), float) for name in [*row][2:])
        counts = rng.poisson(10 * np.minimum(rates, MAX_PER_MINUTE))
        if counts.any() and all(map(len, tokens)):
            slots = START + int(row["hour"]) * HOUR + SLOT * np.arange(len(rates))
            times.append(np.repeat(slots, counts) + rng.integers(SLOT, size=counts.sum()))
            inputs.append(rng.choice(tokens[0], counts.sum()))
            outputs.append(rng.choice(tokens[1], counts.sum()))

    times, inputs, outputs = map(np.concatenate, (times, inputs, outputs))
    return winner_events(times, rng.integers(2_000, size=len(times)), 500 + 20 * outputs, (inputs + 4 * outputs) / 1e6)


def between(events, since, until):
    return events.at((events.time >= since) & (events.time < until))


def summarise(events, baseline, until):
    return RouteTraffic(between(events, baseline.through - HOUR, until), 0).extend(baseline, 0, until)


def found_kinds(events, baseline, began, within, **harm):
    """Return the kinds of signals that harm from `began` on raises in time."""
    recent = harmed(between(events, began - HOUR, began + within), began, began + within, **harm)
    return {signal.unusual for signal in signals_of(recent, began, began + within, baselines={WINNER: baseline})}


def measure_client(events, rng, results):
    until = int(events.time.max())
    baseline = summarise(events, RouteBaseline(), until)
    signals = signals_of(events, START + WARM_UP, until, baselines={WINNER: baseline})
    months = (until - START - WARM_UP) / (30 * DAY)

    # Harm begins at the start of any ten minutes in which the client sends requests.
    slots = np.unique(events.time[events.is_exposure] // SLOT * SLOT)
    beginnings = rng.choice(slots[(slots > START + 3 * DAY) & (slots < until - HOUR)], TRIALS).tolist()
    for kind, option in {"slow": "slower", "expensive": "dearer"}.items():
        results["warnings per month", kind].append(sum(signal.unusual == kind for signal in signals) / months)
        for began in beginnings:
            first = began // HOUR * HOUR - DAY
            before = RouteBaseline([hour for hour in baseline.hours if hour.start < first], first)
            incident = harmed(between(events, first - HOUR, began), first, first + 12 * HOUR, **{option: 10})
            trials = {
                "ten times, found in ten minutes": (baseline, SLOT, 10),
                "five times, found in an hour": (baseline, HOUR, 5),
                "ten times again after 12 hours of that, found in an hour": (
                    summarise(incident, before, began),
                    HOUR,
                    10,
                ),
            }
            for title, (past, within, factor) in trials.items():
                results[title, kind].append(kind in found_kinds(events, past, began, within, **{option: factor}))
    results["rollbacks per month", "unusable"].append(sum(signal.severity == "severe" for signal in signals) / months)


def measure_refusals(rng, results):
    for _ in range(100):
        count = MAX_PER_MINUTE * 60 * 6
        events = winner_events(START + rng.integers(6 * HOUR, size=count), rng.integers(2_000, size=count), 800, 0.003)
        events = harmed(events, START, START + 6 * HOUR, refused=rng.uniform(0, 0.05))
        began = START + 5 * HOUR + int(rng.integers(SLOT))
        found = found_kinds(events, summarise(events, RouteBaseline(), began), began, SLOT, refused=0.5)
        results["half of 30 requests a minute refused, found in ten minutes", "unusable"].append("unusable" in found)


def main(path, *prefixes):
    rng = np.random.default_rng(1)
    results = defaultdict(list)
    with gzip.open(path, "rt") as file:
        for client, rows in groupby(csv.DictReader(file), itemgetter("client")):
            if client.startswith(prefixes or ""):
                measure_client(draw_workload(rows, rng), rng, results)
    measure_refusals(rng, results)

    for (title, kind), values in sorted(results.items()):
        print(f"{np.mean(values):5.2f}  of {len(values):3}  {kind:9}  {title}")


if __name__ == "__main__":
    main(*sys.argv[1:])
