"""Plays releases into a lake with the real decoder, join and checkpoints. Times are days after `BEGIN`."""

import json
from datetime import timedelta

import msgspec
import numpy as np

from contracts.flags import load_contract
from contracts.times import to_microseconds
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.show import words
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from sinks.views import connect
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import BEGIN

MINUTE = 1 / 1440
MODELS = {"control": "gpt-4o", "candidate": "gpt-4.1", "third": "gpt-5"}


def at(day):
    return BEGIN + timedelta(days=day)


def metric(field, kind, aggregate, goal, window="1h", *, event="done", **more):
    named = {"field": field} if field else {}
    return {"event": event, **named, "kind": kind, "aggregate": aggregate, "goal": goal, "window": window, **more}


SOLVED = metric("solved", "proportion", "last", "increase")
COST = metric("cost", "mean", "mean", "decrease", margin="10%")


def split(share):
    return {"control": round(1 - share, 4), "candidate": share}


class Play:
    """The flag file and the services of one release."""

    def __init__(self, root, day=-1, **fields):
        self.root, self.storage = root, LocalStorage(root)
        open_lake(self.storage, lambda: "lake")
        self.lab = Lab(lateness=0)
        self.rng = np.random.default_rng(1)
        self.count = 0
        self.now = 0
        self.fields = {
            "key": "first",
            "states": [("ab", 0)],
            "allocation": split(0.5),
            "metrics": {"solved": SOLVED, "cost": COST},
            "primaryMetric": "solved",
            "guardrailMetrics": ["cost"],
            "prompt": "p1",
            "exclusions": [],
        }
        self._store(day, fields)

    def edit(self, *, day=None, close=True, **fields):
        """Read all events so far, then change the flag file, dated now or `day`; None removes a field."""
        self.work(close=close)
        self._store(self.now if day is None else day, fields)

    def contract(self, **changes):
        fields = {name: value for name, value in (self.fields | changes).items() if value is not None}
        prompt = fields.pop("prompt")
        if "states" in fields:
            fields["states"] = [{"state": state, "from": at(day).isoformat()} for state, day in fields["states"]]
        routes = {
            name: {"modelRoute": model, "promptVersion": prompt if name == "candidate" else "p1"}
            for name, model in MODELS.items()
        }
        routes = {name: route for name, route in (routes | fields.pop("routes", {})).items() if route}
        assignment = {"unit": "user", "exclusions": fields.pop("exclusions")}
        assignment |= {name: fields.pop(name) for name in ("excludedUnits",) if name in fields}
        flag = {"key": "route", "type": "json", "variations": routes, "assignment": assignment}
        flag |= {name: fields.pop(name) for name in ("bills", "callEvent", "findings") if name in fields}
        return load_contract(json.dumps({"flag": flag, "experiment": fields}), "route.yaml")

    def send(self, topic, day, unit, variation, **fields):
        named = {"flagKey": "route", "variation": variation} if variation else {}
        event = {"unitId": unit, "timestamp": at(day).isoformat(timespec="milliseconds"), **named, **fields}
        self.lab.publish(topic, json.dumps(event).encode())
        self.now = max(self.now, day)

    def date_last(self, topic, day):
        """Set the Kafka time of a topic's last record."""
        self.lab.record_times[topic, len(self.lab.logs[topic]) - 1] = to_microseconds(at(day))

    def expose(self, day, unit, variation, **ran):
        route = {
            "modelRoute": MODELS[variation],
            "promptVersion": self.fields["prompt"] if variation == "candidate" else "p1",
            "retrievalProfile": "r",
            "fallbackUsed": False,
        }
        self.send("exposures", day, unit, variation, **({"event": "answer", "assignmentUnit": "user"} | route | ran))

    def call(self, day, unit, variation, rate=0.6, cost=1.0, *, ran=None, **values):
        """Publish a call, and a minute later its outcome, which is solved with the chance `rate`."""
        self.expose(day, unit, variation, **(ran or {}))
        cost = round(cost * self.rng.uniform(0.7, 1.3), 4)
        solved = bool(self.rng.random() < rate)
        self.send("outcomes", day + MINUTE, unit, variation, event="done", solved=solved, cost=cost, **values)

    def units(self, since, until, count, shares=None):
        """Yield the time, ID and variation of new units."""
        shares = shares or split(0.5)
        variations = self.rng.choice([*shares], count, p=[*shares.values()]).tolist()
        for day, variation in zip(np.linspace(since, until, count, endpoint=False).tolist(), variations, strict=True):
            self.count += 1
            yield day, f"u{self.count}", variation

    def traffic(self, since, until, count, shares=None, *, base=0.6, gain=0.0, cost=1.0, **more):
        for day, unit, variation in self.units(since, until, count, shares):
            is_candidate = variation == "candidate"
            self.call(day, unit, variation, base + gain * is_candidate, cost if is_candidate else 1, **more)

    def visits(self, users, since, until, per_day):
        """Return the time, ID and bucket in the flag service of the visits of users who return, in order."""
        visits = [
            (day, f"user{per_day}-{user}", bucket)
            for user, bucket in enumerate(self.rng.random(users).tolist())
            for day in self.rng.uniform(since, until, self.rng.poisson(per_day * (until - since))).tolist()
        ]
        return sorted(visits)

    def work(self, *, close=True):
        writer = self.lab.writer(self.storage)
        for topic, log in self.lab.logs.items():
            self.lab.read(writer, topic, most=len(log) + 1, at_end=True)
        self.lab.checkpoint(writer, close=close)

    def read(self, *, close=True, **options):
        self.work(close=close)
        observed = observe(self.root, "route", at(self.now), **options)
        result = readout(observed)
        msgspec.json.encode([observed, result])  # as --save and --json do; it refuses NumPy's numbers
        return result

    def ask(self, sql):
        with connect(self.root) as connection:
            return connection.execute(sql).fetchall()

    def _store(self, day, fields):
        self.fields |= fields
        contract = self.contract()
        self.lab.contracts = (contract,)
        ContractStore(self.storage).backdate(contract, to_microseconds(at(day)), "here")


def row(result, name="solved", variation="candidate"):
    return next(each for each in result.metrics if (each.name, each.variation) == (name, variation))


def status(result, name):
    return next(proof.status for proof in result.proofs if proof.name == name)


def said(result):
    return " ".join([explanation.summary(result), *words.remarks(result)])
