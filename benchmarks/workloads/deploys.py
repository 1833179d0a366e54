"""Sixteen days of a service, with deploys that change its events, and healthy habits that look like such deploys."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import load_contract
from contracts.wire.columns import TIMESTAMP
from sinks.formats.arrays import Booleans, Integers, list_offsets
from unit_metrics.kernel.arrays import Floats

DAYS: Final = 16
MONDAY: Final = 20_598 * DAY
DEPLOY: Final = MONDAY + 8 * DAY + 11 * HOUR + 7 * MINUTE
END: Final = MONDAY + DAYS * DAY

CONTRACT: Final = load_contract(
    """
flag:
  key: answer
  type: string
  variations: {control: a, candidate: b}
  assignment: {exclusions: [{plan: enterprise}, {staff: true}]}
experiment:
  key: answer_test
  metrics:
    solved: {event: task_done, field: solved, kind: proportion, aggregate: last, window: 1h, goal: increase}
    cost: {event: ai_model_call, field: estimatedCost, kind: mean, aggregate: mean, window: 1h, goal: decrease}
    latency: {event: ai_model_call, field: latencyMs, kind: mean, aggregate: mean, window: 1h, goal: decrease}
    revenue: {event: purchase, field: amount, kind: mean, aggregate: sum, window: 1d, goal: increase}
    discounts: {event: purchase, field: discount, kind: mean, aggregate: sum, window: 1d, goal: decrease}
  primaryMetric: solved
""",
    "answer.yaml",
)


@dataclass
class Events:
    """The events of one name. NaN stands for an absent field. The fields of exposures are attributes."""

    time: Integers
    unit: Integers
    fields: dict[str, Floats]
    has_flag: bool = True
    arrival: Integers | None = None
    """None if events arrive at once."""
    model: Integers | None = None
    """Of exposures; by default, the number of the variation."""

    @property
    def is_candidate(self) -> Booleans:
        return self.unit % 2 == 1

    @property
    def hour(self) -> Floats:
        return self.time % DAY / HOUR

    @property
    def is_weekend(self) -> Booleans:
        return (self.time - MONDAY) // DAY % 7 >= 5

    def deployed(self, length: int = END) -> Booleans:
        return (self.time >= DEPLOY) & (self.time < DEPLOY + length)

    def at(self, rows: Booleans) -> Self:
        arrival, model = (None if column is None else column[rows] for column in (self.arrival, self.model))
        fields = {name: values[rows] for name, values in self.fields.items()}
        return replace(self, time=self.time[rows], unit=self.unit[rows], fields=fields, arrival=arrival, model=model)

    def rename(self, rows: Booleans, old: str, new: str | None) -> None:
        if new:
            self.fields[new] = np.where(rows, self.fields[old], np.nan)
        self.fields[old] = np.where(rows, np.nan, self.fields[old])

    def scale(self, rows: Booleans, name: str, factor: float | Floats) -> None:
        self.fields[name] = self.fields[name] * np.where(rows, factor, 1)

    def as_table(self, name: str) -> pa.Table:
        """Return the columns that the lake has."""
        count = len(self.time)
        cells = np.column_stack([*self.fields.values()])
        row, column = np.nonzero(~np.isnan(cells))
        keys = pa.DictionaryArray.from_arrays(column.astype(np.int32), [*self.fields])
        maps = pa.MapArray.from_arrays(list_offsets(row, count), keys, pa.array(cells[row, column]))
        variations = pa.array(["control", "candidate"]).take(self.unit % 2)
        return pa.table(
            {
                "kind": pa.repeat("exposure" if name == "answered" else "outcome", count),
                "event": pa.repeat(name, count),
                "guardrail": pa.nulls(count, pa.string()),
                "variation": variations if self.has_flag else pa.nulls(count, pa.string()),
                "unit_id": pa.array(self.unit).cast(pa.string()),
                "event_time": pa.array(self.time).view(TIMESTAMP),
                "checksum": np.arange(count, dtype=np.int32),
                "model_route": pa.array(self.unit % 2 if self.model is None else self.model).cast(pa.string()),
                "attributes" if name == "answered" else "values": maps,
            }
        )


@dataclass
class Service:
    """Users return. A visit has three requests on average; 60% of the visits have a task, and 10% a purchase."""

    users_per_day: int
    rng: np.random.Generator
    events: dict[str, Events] = field(default_factory=dict)
    """Each event name may be followed by a space and any text."""

    def __post_init__(self) -> None:
        rng = self.rng
        visits_per_day = rng.poisson(self.users_per_day * np.where(np.arange(DAYS) % 7 >= 5, 0.6, 1))
        day = np.repeat(np.arange(DAYS), visits_per_day)
        time = MONDAY + day * DAY + (rng.normal(14, 4.5, len(day)) % 24 * HOUR).astype(np.int64)
        unit = rng.integers(0, 3 * self.users_per_day, len(day))

        visit = np.repeat(np.arange(len(day)), rng.geometric(1 / 3, len(day)))
        began, size = time[visit] + rng.integers(0, 5 * MINUTE, len(visit)), len(visit)
        given, generated = rng.lognormal(6.8, 1, size).round(), rng.lognormal(5, 0.9, size).round() + 1
        attributes = {"plan": np.ones(size), "staff": np.where(unit[visit] % 11 == 0, 1, np.nan)}
        usage = {"inputTokens": given, "outputTokens": generated, "estimatedCost": (given + 4 * generated) * 2e-6}
        answer = {"latencyMs": (500 + 20 * generated) * rng.lognormal(0, 0.3, size), "refused": np.zeros(size)}
        self.requests = self.events["answered"] = Events(began, unit[visit], attributes)
        self.calls = self.events["ai_model_call"] = Events(began + 2_000_000, unit[visit], usage | answer)

        rows = self.draw(0.6, len(day))
        self.tasks = self.events["task_done"] = Events(
            time[rows] + 6 * MINUTE, unit[rows], {"solved": rows[rows] * 1.0}
        )
        rows = self.draw(0.1, len(day))
        amounts = {"amount": rng.lognormal(3, 1, rows.sum()), "discount": np.full(rows.sum(), np.nan)}
        self.purchases = self.events["purchase"] = Events(time[rows] + 7 * MINUTE, unit[rows], amounts, has_flag=False)

    def draw(self, chance: float | Floats, count: int) -> Booleans:
        return self.rng.random(count) < chance

    def rename(self, old: str, new: str, rows: Booleans) -> None:
        self.events |= {old: self.events[old].at(~rows), new: self.events[old].at(rows)}

    def keep(self, is_kept: Callable[[Events], Booleans]) -> None:
        self.events = {name: events.at(is_kept(events)) for name, events in self.events.items()}

    def add_nightly_job(self, **fields: float) -> None:
        """Publish purchases for a tenth of a day's users at 02:00 of each night."""
        day = np.repeat(np.arange(DAYS), self.users_per_day // 10)
        time = MONDAY + day * DAY + 2 * HOUR + self.rng.integers(0, 40 * MINUTE, len(day))
        values = {name: np.full(len(day), value) for name, value in fields.items()}
        self.events["purchase at night"] = Events(time, np.arange(len(day)), values, has_flag=False)

    def arrivals(self, since: int, until: int) -> Iterator[pa.Table]:
        for name, events in self.events.items():
            arrival = events.time if events.arrival is None else events.arrival
            if (rows := (arrival >= since) & (arrival < until)).any():
                yield events.at(rows).as_table(name.partition(" ")[0])


def _upload(service: Service, period: int, *, is_dated_then: bool = False) -> None:
    purchases = service.purchases
    delay = 2 * HOUR + service.rng.integers(0, MINUTE, len(purchases.time))
    purchases.arrival = MONDAY + ((purchases.time - MONDAY) // period + 1) * period + delay
    if is_dated_then:
        purchases.time = purchases.arrival


def _launch_event(service: Service) -> None:
    service.events["shared"] = service.tasks.at(service.tasks.deployed())


def _launch_beside_upload(service: Service) -> None:
    _upload(service, DAY)
    _launch_event(service)


def _launch_on_a_closed_weekend(service: Service) -> None:
    service.events["shared"] = service.tasks.at(service.tasks.time >= MONDAY + 12 * DAY)
    service.events["purchase"] = service.purchases.at(~service.purchases.is_weekend)


def _delay_billing(service: Service) -> None:
    purchases = service.purchases
    purchases.arrival = np.where(purchases.deployed(DAY), DEPLOY + DAY, purchases.time)


def _hold_a_sale(service: Service) -> None:
    purchases = service.purchases
    purchases.fields["discount"][purchases.deployed(2 * DAY)] = 5
    purchases.scale(purchases.deployed(2 * DAY), "amount", 0.2)


def _bring_guests(service: Service) -> None:
    requests = service.requests
    share = np.where(abs(requests.hour - 14) > 8, 0.4, 0.05) + 0.5 * requests.deployed(DAY)
    requests.rename(requests.unit * 7_919 % 100 < 100 * share, "plan", None)


def _add_attribute_without_staff(service: Service) -> None:
    requests = service.requests
    requests.rename(requests.is_weekend, "staff", None)
    requests.fields["country"] = np.where(requests.time >= MONDAY + 12 * DAY, 1, np.nan)


def _warm_a_cache(service: Service) -> None:
    calls = service.calls
    is_hit = calls.is_candidate & service.draw(np.minimum((calls.time - MONDAY) / (4 * DAY), 0.9), len(calls.time))
    calls.fields["latencyMs"][is_hit] = 8
    calls.scale(is_hit, "estimatedCost", 0)


def _read_long_documents(service: Service) -> None:
    usage = service.calls.fields
    service.calls.scale(service.calls.deployed() & (service.calls.unit % 10 < 7), "inputTokens", 100)
    usage["estimatedCost"] = (usage["inputTokens"] + 4 * usage["outputTokens"]) * 2e-6


def _swap_model(service: Service) -> None:
    is_swapped = service.requests.deployed() & service.requests.is_candidate
    service.requests.model = np.where(is_swapped, 2, service.requests.unit % 2)
    service.calls.scale(is_swapped, "estimatedCost", 0.01)


def _fail_for_hours(service: Service) -> None:
    for name in ("estimatedCost", "inputTokens", "outputTokens", "refused"):
        service.calls.rename(service.calls.deployed(6 * HOUR), name, None)
    service.calls.scale(service.calls.deployed(6 * HOUR), "latencyMs", 0.001)


def _embed_first(service: Service) -> None:
    calls = service.calls
    usage = {"latencyMs": 20.0, "estimatedCost": 1e-6, "inputTokens": 50.0, "outputTokens": 0.0, "refused": 0.0}
    fields = {name: np.full(len(calls.time), value) for name, value in usage.items()}
    service.events["ai_model_call to embed"] = Events(calls.time - 1_000_000, calls.unit, fields)


def _let_one_user_buy(service: Service) -> None:
    time = DEPLOY + np.arange(0, 2 * HOUR, 10_000_000)
    service.events["purchase in bulk"] = Events(time, time * 0, {"amount": np.full(len(time), 9e3)}, has_flag=False)


def _rename_slowly(service: Service) -> None:
    tasks = service.tasks
    service.rename("task_done", "task_finished", service.draw((tasks.time - DEPLOY) / (6 * HOUR), len(tasks.time)))


Deploy = Callable[[Service], object]

FAULTS: Final[dict[str, tuple[str, Deploy]]] = {
    "the primary metric's field is renamed for a day": (
        "field:task_done.solved",
        lambda service: service.tasks.rename(service.tasks.deployed(DAY), "solved", "is_solved"),
    ),
    "half of the pods drop that field": (
        "field:task_done.solved",
        lambda service: service.tasks.rename(service.tasks.deployed() & (service.tasks.time % 2 == 0), "solved", None),
    ),
    "the purchases' field is renamed for a day": (
        "field:purchase.amount",
        lambda service: service.purchases.rename(service.purchases.deployed(DAY), "amount", "amount_usd"),
    ),
    "an excluded attribute is renamed": (
        "field:exposure.plan",
        lambda service: service.requests.rename(service.requests.deployed(), "plan", "tier"),
    ),
    "an excluded mark of 9% of the users is renamed": (
        "field:exposure.staff",
        lambda service: service.requests.rename(service.requests.deployed(), "staff", "employee"),
    ),
    "the primary event is renamed": (
        "field:task_done",
        lambda service: service.rename("task_done", "task_finished", service.tasks.deployed()),
    ),
    "the same, in a rollout of six hours": ("field:task_done", _rename_slowly),
    "purchases are renamed": (
        "field:purchase",
        lambda service: service.rename("purchase", "order", service.purchases.deployed()),
    ),
    "costs are in cents for 20 minutes": (
        "scale:ai_model_call.estimatedCost",
        lambda service: service.calls.scale(service.calls.deployed(20 * MINUTE), "estimatedCost", 100),
    ),
    "costs are in cents from then on": (
        "scale:ai_model_call.estimatedCost",
        lambda service: service.calls.scale(service.calls.deployed(), "estimatedCost", 100),
    ),
    "revenue is in cents": (
        "scale:purchase.amount",
        lambda service: service.purchases.scale(service.purchases.deployed(), "amount", 100),
    ),
    "the candidate sends seconds": (
        "scale:ai_model_call.latencyMs",
        lambda service: service.calls.scale(service.calls.deployed() & service.calls.is_candidate, "latencyMs", 0.001),
    ),
}
"""Each with the rule of its warning."""

HABITS: Final[dict[str, Deploy]] = {
    "nothing changes": lambda _: None,
    "office hours": lambda service: service.keep(lambda events: (abs(events.hour - 13) < 4) & ~events.is_weekend),
    "a ramp from 5% of the users": lambda service: service.keep(
        lambda events: events.deployed() | (events.unit % 40 < 2)
    ),
    "a rollback": lambda service: service.keep(lambda events: ~(events.deployed() & events.is_candidate)),
    "purchases are uploaded daily": lambda service: _upload(service, DAY),
    "purchases are uploaded weekly": lambda service: _upload(service, 7 * DAY),
    "purchases are dated at their upload": lambda service: _upload(service, DAY, is_dated_then=True),
    "billing is down for a day": _delay_billing,
    "a new event": _launch_event,
    "a new event beside a daily upload": _launch_beside_upload,
    "a new event on a weekend without purchases": _launch_on_a_closed_weekend,
    "a sale": _hold_a_sale,
    "guests at night, and a campaign": _bring_guests,
    "a new attribute on a weekend without staff": _add_attribute_without_staff,
    "a cache warms up": _warm_a_cache,
    "documents become 100 times as long": _read_long_documents,
    "the candidate gets a model at 1% of the price": _swap_model,
    "all calls fail for six hours": _fail_for_hours,
    "each request begins with a quick embedding": _embed_first,
    "one user buys in bulk": _let_one_user_buy,
    "amounts span five powers of ten": lambda service: service.purchases.scale(
        service.purchases.time > 0, "amount", service.rng.lognormal(0, 2, len(service.purchases.time))
    ),
    "a nightly job sends purchases without an amount": lambda service: service.add_nightly_job(credits=1),
    "a nightly job renews yearly plans": lambda service: service.add_nightly_job(amount=2_400),
}
