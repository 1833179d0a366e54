"""Draws a flag file from the whole grammar, and events with duplicates, equal times and no flag. Times are seconds."""

import random
import zlib
from dataclasses import dataclass, field

from contracts.metrics.aggregates import AGGREGATES, aggregate_traits
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from tests.support.readout.releases import Play, at

HOUR = 3_600
DAY = 24 * HOUR
END = 12 * HOUR
STATES = [("internal", 0), ("canary", HOUR), ("offline", 2 * HOUR), ("ab", 2 * HOUR + 1_200)]
VARIATIONS = ["candidate", "control"]

CONDITIONS = [
    {"status": "open"},
    {"status": ["open", None]},
    {"status": {"not": ["open", "it's"]}},
    {"status": {"not": None}, "urgent": True},
    {"release": "1.1"},
    {"release": 1.1},
]
FIELDS = {
    "v": [None, -1, 0, 0, 0.25, 1, 1, 7],
    "status": [None, "open", "open", "closed", "it's"],
    "urgent": [None, True, 1, "yes", False],
    "release": [None, "1.1", "1.10", "2"],
}
REQUESTS = [{}, {"traceId": f"{0:032}"}, {"attributes": {UNASSIGNED_ATTRIBUTE: "true"}}, {"traceId": "of another flag"}]
"""What an event without a flag says of its request."""
NAMES = ["done", "finished"]


@dataclass
class Event:
    """An event, or a row of a table."""

    source: str
    """`exposure`, `event`, `guardrail` or `table`."""
    unit: str
    variation: str | None
    time: float
    fields: dict = field(default_factory=dict)
    checksum: int = 0


def draw_metrics(rng):
    """Return a metric of each aggregate, further ones of each source and unit, and a ratio."""
    aggregates = [*AGGREGATES, "each", "each"]
    sources = [{"event": NAMES}] * len(aggregates)
    for source in ({"guardrail": "check"}, {"table": "rows.csv"}, {"event": NAMES, "unit": "customer"}):
        aggregates.append(rng.choice(aggregates))
        sources.append(source | ({"unit": "customer"} if rng.random() < 0.2 else {}))

    metrics = {
        f"m{number}": draw_metric(rng, *pair) for number, pair in enumerate(zip(aggregates, sources, strict=True))
    }
    metrics["events"] = {"event": NAMES, "kind": "mean", "aggregate": "count", "window": "3h", "goal": "increase"}
    parts = [
        name
        for name, of in metrics.items()
        if of["kind"] != "quantile" and of["aggregate"] != "each" and "unit" not in of
    ]
    metrics["ratio"] = {"kind": "ratio", "numerator": rng.choice(parts), "denominator": "events", "goal": "decrease"}
    metrics["growing"] = metrics["events"] | {"field": "v", "aggregate": "mean", "minimumWindow": "1h"}
    metrics["with_default"] = metrics["events"] | {"field": "v", "aggregate": "mean", "default": 1}
    weighted = {"field": "v", "kind": "quantile", "aggregate": "each_weighted", "quantile": 0.6}
    metrics["weighted"] = metrics["events"] | weighted
    metrics |= {f"of_{about}": metrics["events"] | {"about": about} for about in ("request", "unit")}
    return metrics


def draw_metric(rng, aggregate, source):
    own = aggregate_traits("last" if aggregate == "each" else aggregate)
    kinds = ["proportion"] * own.allows_proportion + ["mean", "quantile"] * (aggregate != "happened")
    metric = source | {"kind": rng.choice(kinds), "aggregate": aggregate, "window": rng.choice(["1h", "3h"])}
    metric["goal"] = rng.choice(["increase", "decrease"])

    has_field = own.reads_values or (aggregate == "count" and rng.random() < 0.5)
    if "table" in source:
        metric["columns"] = {"unit": "unit", "time": "time"} | ({"value": "v"} if has_field else {})
    elif has_field and "event" in source:
        metric["field"] = "v"
    if metric["kind"] == "quantile":
        metric["quantile"] = rng.choice([0.5, 0.9])
    if own.reads_values and aggregate != "each" and rng.random() < 0.4:
        metric["missing"] = rng.choice([0, 1, None])
    if rng.random() < 0.4:
        metric["where"] = rng.choice(CONDITIONS + [{"severity": "severe"}] * 3 * ("guardrail" in source))
    if rng.random() < 0.2:
        metric["after"] = "10m"
    return metric


def draw_rules(rng, metrics):
    rules = {
        "failures": {"failed": True, "cancelled": rng.random() < 0.5, "above": 0.5, "window": "4h"},
        "fallbacks": {"above": 0.5, "window": "4h"},
        "gross": {"unusable": True},
        "severe": {"guardrails": ["check"]},
        "silence": {"for": "4h"},
    }
    for name, metric in metrics.items():
        rules[f"worse_{name}"] = {"metric": name, "worseBy": 0.1}
        rules[f"segment_{name}"] = {"metric": name, "worseBy": 0.1, "attribute": "plan", "segments": ["team"]}
        if metric.keys().isdisjoint({"numerator", "unit", "table", "after"}):
            rules[f"threshold_{name}"] = {"metric": name, rng.choice(["above", "below"]): 0.4, "window": "4h"}
    return rules


def draw_events(rng, number):
    """Yield the events of a unit. Only those with a flag share times, since the order of others is arbitrary."""
    unit, customer, start = f"u{number}", f"c{rng.randrange(25)}", rng.randrange(36) * 600 + number
    own, other = rng.sample(VARIATIONS, 2)
    about = {"attributes": {"plan": rng.choice(["team", "team", "free"]), "customer": customer}}
    about["segments"] = ["staff"] if rng.random() < 0.1 else []
    about["attributes"] |= {"role": "staff"} if about["segments"] else {}
    for delay in [0, *rng.sample([300, 600, 1_800], rng.randrange(3))]:
        marks = {name: rng.random() < 0.2 for name in ("fallbackUsed", rng.choice(["failed", "cancelled"]))}
        variation = other if delay and rng.random() < 0.2 else own
        yield Event(
            "exposure", unit, variation, start + delay, about | marks | {"traceId": rng.choice([None, f"{delay:032}"])}
        )

    for count in range(rng.choice([0, 3, 8, 14])):
        source = rng.choice(["event"] * 4 + ["guardrail", "table"])
        fields = {name: rng.choice(values) for name, values in FIELDS.items()}
        if source == "guardrail":
            fields |= {"v": fields["v"] or 0, "severity": rng.choice(["info", "severe"])}
        fields["eventId"] = rng.choice([None, f"{unit}-{count}"])
        variation = None if source == "table" else rng.choice([own] * 6 + [other, None, None, None])
        time = start + rng.choice([-60, -5, 0, 60, 60, 60, 600, 2_400, HOUR, 2 * HOUR, 3 * HOUR])
        if variation:
            yield Event(source, unit, variation, time, fields)
        else:
            fields |= {} if source == "table" else REQUESTS[count % len(REQUESTS)]
            yield Event(source, rng.choice([unit, customer]), None, time + (count + 1) / 50, fields)


class Drawn:
    """A lake, and what was published to it."""

    def __init__(self, root, seed, **experiment):
        rng = random.Random(seed)  # noqa: S311
        self.metrics = draw_metrics(rng)
        self.rules = draw_rules(rng, self.metrics)
        self.events = [event for number in range(60) for event in draw_events(rng, number)]
        self.play = Play(
            root,
            metrics=self.metrics,
            rollbackWhen=self.rules,
            primaryMetric="m0",
            guardrailMetrics=[],
            exclusions=[{"role": "staff"} if seed % 2 else "staff"],
            states=[(state, since / DAY) for state, since in STATES],
            **experiment,
        )

        rows = [["unit", "time", *FIELDS]]
        for event in rng.sample(self.events, len(self.events)):
            if event.source == "table":
                rows.append([event.unit, at(event.time / DAY), *map(event.fields.get, FIELDS)])
            else:
                self._publish(event, copies=rng.choice([1, 1, 1, 2]))

        # These show that all sources are complete up to the end.
        rows += [["nobody", at(END / DAY), 1, status, True, "1.1"] for status in ("open", "closed")]
        self.play.expose(END / DAY, "nobody", "control", segments=["staff"])
        lines = (",".join("" if cell is None else str(cell) for cell in row) for row in rows)
        (root / "rows.csv").write_text("\n".join(lines))

    def _publish(self, event, copies):
        fields = {name: value for name, value in event.fields.items() if value is not None}
        place = event.time / DAY, event.unit, event.variation
        topic = {"exposure": "exposures", "event": "outcomes", "guardrail": "guardrails"}[event.source]
        if event.source == "exposure":
            self.play.expose(*place, **fields)
        elif event.source == "guardrail":
            self.play.send(topic, *place, event="review", guardrail="check", value=fields.pop("v"), **fields)
        else:
            self.play.send(topic, *place, event=NAMES[int(event.time) % 2], **fields)

        *earlier, record = self.play.lab.logs[topic]
        if record in earlier:  # a duplicate by chance
            self.events.remove(event)
        event.checksum = (zlib.crc32(record) ^ 2**31) - 2**31
        self.play.lab.publish(topic, *[record] * (copies - 1))
