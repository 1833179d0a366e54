"""What a metric means, in plain Python. The intended differences are read from the manual's table."""

from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import numpy as np

from tests.support import ROOT
from tests.support.metrics.strategies import END, HOUR, STATES

FIELDS = {"event", "guardrail", "table", "columns", "field", "where", "kind", "quantile", "aggregate", "missing"}
FIELDS |= {"default", "after", "window", "minimum_window", "unit", "about", "numerator", "denominator"}
"""The fields of metrics that the model knows."""

AGGREGATES = {
    "last": lambda values: values[-1],
    "first": lambda values: values[0],
    "any": lambda values: max(values) > 0,
    "all": lambda values: min(values) > 0,
    "sum": sum,
    "max": max,
    "min": min,
    "mean": fmean,
    "count": len,
    "happened": bool,
}

SECONDS = {"10m": 600, "1h": HOUR, "3h": 3 * HOUR}
EARLINESS = 10


class Reader(NamedTuple):
    """A row of the manual's table."""

    entry: str
    states: str
    has_excluded: bool
    has_flagless: bool
    has_other_variations: bool
    has_offline: bool


def read_table():
    page = (ROOT / "docs" / "detection.md").read_text()
    lines = page.partition("## What counts")[2].partition("\n## ")[0].splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    return [
        Reader(entry, states, *({"yes": True, "no": False}[cell] for cell in rest))
        for _, entry, states, *rest in rows[1:]
    ]


FACTS, UNITS_VIEW, READOUT, WORSE_BY, THRESHOLD_OF_EXPOSURES, THRESHOLD_OF_EVENTS = read_table()


def state_at(time):
    return next((state for state, since in reversed(STATES) if since <= time), None)


def firsts(events, key):
    return [*{key(event): event for event in reversed(events)}.values()][::-1]


def matches(value, wanted):
    if isinstance(wanted, dict):
        return not matches(value, wanted["not"])
    if isinstance(wanted, list):
        return any(matches(value, one) for one in wanted)
    if isinstance(value, str) and isinstance(wanted, bool | float):
        return float(value.replace("yes", "1")) == wanted
    return value == wanted


class Model:
    """One metric as one reader sees it, in the units that entered from `since` to `until`, at the time `known`."""

    def __init__(self, drawn, name, reader, span=(0, END, END)):
        self.drawn, self.metric, self.reader, self.span = drawn, drawn.metrics[name], reader, span
        self.since, self.until, self.known = span
        self.events = sorted(drawn.events, key=lambda event: (event.time, event.checksum))
        self.exposures = [event for event in self.events if event.source == "exposure"]

    def values(self, plan=None, *, after_pause=False):
        """Return by unit and variation what is compared: a value, one for each call, or both parts of a ratio."""
        if self.metric["kind"] == "ratio":
            parts = (
                Model(self.drawn, self.metric[part], self.reader, self.span) for part in ("numerator", "denominator")
            )
            top, bottom = (part.values(plan) for part in parts)
            return {key: top[key] + bottom[key] for key in top.keys() & bottom.keys()}

        if self.reader.entry == "its first event per variation":
            readings = self.recent_readings()
        else:
            entries = [
                entry for entry in self.entries(after_pause) if plan in {None, entry.fields["attributes"]["plan"]}
            ]
            readings = {(self.owner(entry), entry.variation): self.readings_of(entry) for entry in entries}
        return {key: values for key, own in readings.items() if (values := self.aggregate(own))}

    def weights(self, units):
        """Return the weight of each value, given the values of each unit."""
        return [1 / len(own) if self.metric["aggregate"] == "each_weighted" else 1 for own in units for _ in own]

    def overall(self, values, variation):
        """Return the number of a variation's units, and their metric."""
        own = [each for (_, name), each in values.items() if name == variation]
        if not own:
            return 0, None
        if self.metric["kind"] == "ratio":
            top, bottom = np.sum(own, axis=0)
            return len(own), top / bottom
        singles = np.concatenate(own)
        if np.ptp(weights := self.weights(own)):
            level = self.metric["quantile"] - 1e-12  # a sum of fractions may miss the level by rounding
            return len(own), float(np.quantile(singles, level, weights=weights, method="inverted_cdf"))
        return len(own), np.quantile(singles, self.metric["quantile"]) if "quantile" in self.metric else singles.mean()

    def owner(self, exposure):
        return exposure.fields["attributes"][self.metric["unit"]] if "unit" in self.metric else exposure.unit

    def entries(self, after_pause):
        reader, exposures = self.reader, self.exposures
        if reader.entry == "the start of a window":
            exposures = sorted(firsts(exposures, lambda each: (each.unit, each.variation)), key=lambda each: each.time)
        exposures = [each for each in exposures if self.takes_part(each)]
        if after_pause:  # no unit pauses between its exposures
            exposures = firsts(exposures, self.owner)
        exposures = [each for each in exposures if self.since <= each.time < self.until]
        is_per_variation = reader.entry.endswith("per variation")
        return firsts(exposures, lambda each: (self.owner(each), is_per_variation and each.variation))

    def takes_part(self, exposure):
        reader, state = self.reader, state_at(exposure.time)
        is_in_state = reader.states == "all" or f"`{state}`" in reader.states.replace("the compared one", "`ab`")
        is_online = reader.has_offline or state != "offline"
        return is_in_state and is_online and (reader.has_excluded or not exposure.fields["segments"])

    def readings(self):
        metric = self.metric
        needs_value = "field" in metric or "value" in metric.get("columns", ())
        for event in self.events:
            is_read = (
                event.source in metric and event.time < self.known and (event.variation or self.reader.has_flagless)
            )
            is_read = is_read and not self.is_outside(event)
            is_wanted = all(matches(event.fields.get(name), wanted) for name, wanted in metric.get("where", {}).items())
            if metric.get("aggregate") == "happened" and (needs_value or "guardrail" in metric):
                is_wanted = is_wanted and is_read and (event.fields["v"] or 0) > 0  # a check that passed is no incident
            if is_read and is_wanted and (event.fields["v"] is not None or not needs_value):
                yield event
            elif is_read and is_wanted and "default" in metric:
                yield replace(event, fields=event.fields | {"v": metric["default"]})
            elif is_read and is_wanted and self.is_unknown_without_field():
                yield event

    def is_outside(self, event):
        """Return whether an event is left out because of its request. Only marked events have attributes."""
        about, trace = self.metric.get("about"), event.fields.get("traceId")
        if about == "request" and trace:
            return not any(each.unit == event.unit and each.fields["traceId"] == trace for each in self.exposures)
        return about != "unit" and "attributes" in event.fields

    def is_unknown_without_field(self):
        """Return whether the metric sums expenses, which are unknown if a unit's events have no amount."""
        metric = self.metric
        is_expense = "event" in metric and metric["goal"] == "decrease"
        return is_expense and metric["aggregate"] == "sum" and "missing" not in metric

    def last_exposure(self, event):
        own = [
            each for each in self.exposures if self.owner(each) == event.unit and each.time <= event.time + EARLINESS
        ]
        return own[-1] if own else None

    def window_of(self, entry):
        """In a comparison, a window grows beyond its minimum only while both variations have requests."""
        window = SECONDS[self.metric["window"]]
        if "minimumWindow" not in self.metric or self.reader.states != "the compared one":
            return window
        last_requests = {exposure.variation: exposure.time for exposure in self.exposures}
        both_run_for = min(last_requests.values()) + 1e-6 - entry.time
        return min(max(both_run_for, SECONDS[self.metric["minimumWindow"]]), window)

    def readings_of(self, entry):
        variations = {None, entry.variation}
        if self.reader.has_other_variations:
            variations |= {
                each.variation
                for each in self.exposures
                if each.unit == entry.unit and state_at(each.time) != "offline"
            }

        earliest = SECONDS.get(self.metric.get("after"), -EARLINESS)
        own = [event for event in self.readings() if event.unit == self.owner(entry) and event.variation in variations]
        own = [event for event in own if earliest <= event.time - entry.time < self.window_of(entry)]
        if self.reader.has_offline:
            return own
        return [
            event for event in own if "offline" not in {state_at(event.time), state_at(self.last_exposure(event).time)}
        ]

    def recent_readings(self):
        """Return the readings in the span by unit and variation. Their last exposure is known for three hours."""
        window, readings, latest = SECONDS[self.metric["window"]], {}, {}
        for event in self.readings():
            exposure, variation = self.last_exposure(event), event.variation
            if exposure and event.time - exposure.time < 3 * HOUR:
                counts = self.takes_part(exposure) and event.time - exposure.time < window
                variation = counts and (variation or exposure.variation)
            key = event.unit, variation
            is_further = event.time - latest.get(key, -END) < window
            latest[key] = event.time
            if variation and event.time >= self.since and not (is_further and self.metric["aggregate"] == "first"):
                readings.setdefault(key, []).append(event)

        if self.metric["aggregate"].startswith("each"):
            return readings
        return {key: [event for event in own if event.time < own[0].time + window] for key, own in readings.items()}

    def overlooks_events(self):
        """Return whether the metric has outcomes without a flag, which join no fact, so that a 0 could be false."""
        is_of_facts = self.reader is FACTS and "event" in self.metric
        return is_of_facts and any(event.source == "event" and not event.variation for event in self.events)

    def aggregate(self, readings):
        aggregate, values = self.metric["aggregate"], [event.fields["v"] for event in readings]
        if not values and self.overlooks_events():
            return []
        if not values:
            missing = (
                0
                if aggregate in {"count", "happened"}
                else self.metric.get("missing", 0 if aggregate == "sum" and self.metric["kind"] != "quantile" else None)
            )
            return [] if missing is None else [missing]
        if not (values := [value for value in values if value is not None or aggregate in {"count", "happened"}]):
            return []
        if not aggregate.startswith("each"):
            values = [float(AGGREGATES[aggregate](values))]
        return [min(max(value, 0), 1) for value in values] if self.metric["kind"] == "proportion" else values
