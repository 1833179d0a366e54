"""Draws what users asked for and got, and publishes it as clients, gateways and other services would.

The drawn requests are the oracle: nothing here assembles events.
"""

import random
from dataclasses import dataclass
from itertools import count

from tests.support.readout.releases import MINUTE, MODELS, SOLVED, Play, metric

SECOND = MINUTE / 60
FAULTS = ("refused", "filtered", "truncated", "empty")
UNANSWERED = ("failed", "cancelled", "empty")
RULES = {
    "unanswered": {"failed": True, "cancelled": True, "above": 0.9, "window": "1h"},
    "failed": {"failed": True, "cancelled": False, "above": 0.9, "window": "1h"},
    "fallback": {"above": 0.99, "window": "1h"},
}
OVERLAPS = {  # the start, seconds and ending of each attempt; which of them says how the request has ended
    "title beside a failed answer": ([(0, 4, "failed"), (0.25, 1, "usable")], 0),
    "title beside a quick failure": ([(0, 1, "failed"), (0.25, 2, "usable")], 0),
    "title, and a retry of the answer": ([(0, 4, "failed"), (0.25, 1, "usable"), (4.5, 2, "usable")], 2),
    "retry on a clock that is behind": ([(0, 4, "failed"), (3.75, 2, "usable")], 1),
    "cancelled hedge": ([(0, 4, "usable"), (2.5, 1.5, "cancelled")], 0),
    "successful hedge": ([(0, 4, "cancelled"), (2.5, 1.5, "usable")], 1),
}


@dataclass
class Request:
    """What really happened."""

    unit: str
    variation: str
    start: float = 0
    """Of the last attempt, in seconds."""
    attempts: int = 0
    ending: str = "usable"
    reports_fallback: bool = False
    has_planned_answer: bool = False
    ends_on_other_model: bool = False
    has_answer_of_other_variation: bool = False
    latency: float | None = None
    cost: float | None = None
    reports_faults: bool = False

    @property
    def fallback(self):
        has_other_answer = self.ends_on_other_model or self.has_answer_of_other_variation
        return self.reports_fallback or (has_other_answer and not self.has_planned_answer)

    @property
    def unanswered(self):
        return self.ending in UNANSWERED

    @property
    def failed(self):
        return self.ending in {"failed", "empty"}


class DrawnRequests:
    """Under an hour of traffic. Events come in random order, and some come twice."""

    def __init__(self, root, seed):
        self.seed = seed
        self.rng = rng = random.Random(seed)  # noqa: S311
        self.call_event = "ai_model_call" if seed % 2 else "llm_call"
        self.has_separate_latency = seed % 3 == 1
        rules = RULES | {"gross": {"unusable": True, "event": self.call_event}}
        metrics = {"solved": SOLVED, "cost": metric("estimatedCost", "mean", "max", "decrease", event=self.call_event)}
        self.play = Play(root, metrics=metrics, rollbackWhen=rules)
        self.requests, self._events, self._ids = [], [], count()

        for variation in ("control", "candidate"):
            self._events.append(("exposures", 0, variation, variation, {}))  # the planned model answers first
            self.requests.append(Request(variation, variation, attempts=1))
            for number in range(60):
                self._visit(f"{variation}{number}", variation)
            for name, (attempts, final) in OVERLAPS.items():
                self._overlap(Request(f"{variation}: {name}", variation), attempts, final)

        # A rule counts a failure only once it has seen later traffic, by when a retry would have come.
        self._events.append(("exposures", 3_300, "last", "control", {}))
        self.requests.append(Request("last", "control", start=3_300, attempts=1))

        events = self._events + rng.sample(self._events, len(self._events) // 10)
        rng.shuffle(events)
        for number, (topic, second, unit, variation, fields) in enumerate(events):
            if topic == "exposures":
                self.play.expose(second * SECOND, unit, variation, **fields)
            else:
                self.play.send(topic, second * SECOND, unit, variation, **fields)
            if number == len(events) // 2:
                self.play.work(close=False)
        self.play.work(close=False)

    def of(self, variation):
        return [request for request in self.requests if request.variation == variation]

    def _visit(self, unit, variation):
        rng = self.rng
        tracing = rng.choice(["none", "request", "conversation", "named"])
        self._suffix = rng.choice([None, ".call", f"#{self.call_event}", "-unrelated"])
        now = rng.randrange(10, 900)
        if rng.random() < 0.3:
            evaluation = dict.fromkeys(["modelRoute", "promptVersion", "retrievalProfile"])
            self._events.append(("exposures", now - 1, unit, variation, evaluation | {"traceId": "shared"}))

        for turn in range(rng.randint(1, 5)):
            attempts = 1 if tracing == "none" else rng.choice([1, 1, 2, 4])
            endings = rng.choices(["usable"] * 5 + ["failed", "cancelled", *FAULTS], k=attempts)
            if tracing == "conversation" and not turn:
                endings[-1] = "usable"  # without any answer, its turns would be retries
            trace = {"none": None, "request": f"turn {turn}", "conversation": "shared", "named": "any"}[tracing]
            request_id = f"turn {turn}" if tracing == "named" else None
            now = self._ask(Request(unit, variation), now, endings, trace, request_id)
            now += rng.choice([1, 30] if request_id else [6, 30, 100])
        if not self.has_separate_latency:
            self._events.append(
                ("outcomes", now, unit, variation, {"event": "done", "latencyMs": 15_000, "empty": True})
            )

    def _ask(self, request, now, endings, trace, request_id):
        """Publish the attempts of a request, and return when it ended."""
        rng, began = self.rng, now
        may_back_off = trace != "shared"
        for ending in endings:
            seconds = rng.choice([1, 2, 4, 20, 70])
            is_measured = ending in FAULTS or trace == "shared" or seconds > 20 or rng.random() < 0.8
            request.start, request.ending = now, ending
            request.attempts += 1
            request.latency = 1_000 * (now + seconds - began) if is_measured else None
            request.reports_faults = is_measured and ending not in {"failed", "cancelled"}

            call = self._suffix and str(next(self._ids))
            self._expose(request, {"traceId": trace, "userRequestId": request_id, "eventId": call})
            if is_measured:
                self._measure(request, seconds, call and call + self._suffix)
            end = now + seconds
            now = end + rng.choice([0, 1, 20 if request_id else 40 if request.unanswered and may_back_off else 4])
        self.requests.append(request)
        return end

    def _overlap(self, request, attempts, final):
        """Publish a request whose attempts overlap."""
        rng = self.rng
        began = rng.randrange(10, 900)
        key = rng.choice(["traceId", "userRequestId"])
        suffix = rng.choice([None, ".call", f"#{self.call_event}"])
        other_models = []
        for delay, seconds, ending in attempts:
            request.start, request.ending, request.reports_faults = began + delay, ending, ending == "usable"
            call = suffix and str(next(self._ids))
            self._expose(request, {key: "shared", "eventId": call})
            self._measure(request, seconds, call and call + suffix)
            other_models.append(request.ends_on_other_model)

        request.ends_on_other_model = other_models[final]
        delay, _, request.ending = attempts[final]
        request.start, request.attempts = began + delay, len(attempts)
        request.reports_faults = request.ending == "usable"
        request.latency = 1_000 * max(delay + seconds for delay, seconds, _ in attempts)
        self.requests.append(request)

    def _expose(self, request, fields):
        fields |= {"failed": request.failed, "cancelled": request.ending == "cancelled"}
        if self.rng.random() < 0.1:
            fields |= self.rng.choice(
                [{"fallbackUsed": True}, {"modelRoute": MODELS["third"]}, {"modelRoute": "llama"}]
            )
        is_answer = not request.unanswered and "fallbackUsed" not in fields
        is_withheld = request.ending in {"refused", "filtered"}
        request.reports_fallback |= "fallbackUsed" in fields
        request.has_planned_answer |= is_answer and "modelRoute" not in fields and not is_withheld
        request.ends_on_other_model = is_answer and "modelRoute" in fields
        request.has_answer_of_other_variation |= is_answer and fields.get("modelRoute") == MODELS["third"]
        self._events.append(("exposures", request.start, request.unit, request.variation, fields))

    def _measure(self, request, seconds, event_id):
        cost = self.rng.choice([0.25, 1, 3])
        request.cost = (request.cost or 0) + cost
        call = {"event": self.call_event, "eventId": event_id, "estimatedCost": cost}
        call |= {fault: request.ending == fault for fault in FAULTS if request.reports_faults}
        timing = {"event": "response_sent", "latencyMs": 1_000 * seconds}

        # Gateways give an outcome the time of its exposure. Unless it has a latency, time then pairs them too.
        is_dated_at_start = self.has_separate_latency or (event_id or "").endswith(self.call_event)
        outcomes = [(0 if is_dated_at_start else seconds, call if self.has_separate_latency else timing | call)]
        for delay, fields in outcomes + [(seconds, timing)] * self.has_separate_latency:
            self._events.append(("outcomes", request.start + delay, request.unit, request.variation, fields))
