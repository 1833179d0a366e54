"""Draws a service with a gateway: shared IDs, copies with equal times, bills, helper calls and other models."""

import random
from dataclasses import dataclass

from tests.support.readout.releases import MINUTE, MODELS, Play, metric

SECOND = MINUTE / 60
CALL = "ai_model_call"
METRICS = {
    "spend": metric("estimatedCost", "mean", "sum", "decrease", event=CALL),
    "cost": metric("estimatedCost", "mean", "mean", "decrease", event=CALL),
    "tokens": metric("inputTokens", "mean", "max", "decrease", event=CALL),
    "waited": metric("latencyMs", "mean", "mean", "decrease", event=CALL),
    "paid": metric("amount", "mean", "max", "decrease", event="paid"),
}
RULES = {name: {"metric": name, "above": 10**6, "window": "2h"} for name in METRICS} | {"gross": {"unusable": True}}
_NO_ROUTE = dict.fromkeys(["modelRoute", "promptVersion", "retrievalProfile"])


@dataclass
class BilledRequest:
    """What really happened."""

    unit: str
    variation: str
    cost: float = 0
    tokens: int = 0
    latency: float = 2_000
    fallback: bool = False
    retries: int = 0


class BilledService:
    """Half an hour of traffic in random order, of which some is sent twice. No window has closed."""

    def __init__(self, root, seed):
        self.rng = rng = random.Random(seed)  # noqa: S311
        self.play = Play(root, metrics=METRICS, primaryMetric="paid", guardrailMetrics=[], rollbackWhen=RULES)
        self.requests, self._events = [], []
        for number in range(60):
            for turn in range(rng.randint(1, 3)):
                request = BilledRequest(f"u{number}", ("control", "candidate")[number % 2])
                self._ask(request, f"r{number}.{turn}", 10 + 20 * number + 200 * turn, is_plain=number < 2)

        events = self._events + rng.sample(self._events, len(self._events) // 10)
        for topic, second, unit, variation, fields in rng.sample(events, len(events)):
            if topic == "exposures":
                self.play.expose(second * SECOND, unit, variation, **fields)
            else:
                self.play.send(topic, second * SECOND, unit, variation, **fields)
        self.play.expose(200 * MINUTE, "much later", "third")
        self.play.work(close=False)

    def _ask(self, request, request_id, now, *, is_plain):
        rng = self.rng
        self.requests.append(request)

        def send(topic, second, *, has_flag=True, **fields):
            variation = request.variation if has_flag else None
            self._events.append((topic, second, request.unit, variation, {"userRequestId": request_id} | fields))

        def usage():
            call = {"estimatedCost": rng.choice([0.25, 0.5, 1, 2]), "inputTokens": 2 * rng.randrange(1, 10**5)}
            request.cost += call["estimatedCost"]
            request.tokens += call["inputTokens"]
            return call

        if rng.random() < 0.3:
            send("exposures", now - 1, event="evaluated", eventId=request_id, **_NO_ROUTE)
        if not is_plain and rng.random() < 0.3:
            send("exposures", now, eventId=f"{request_id}e", modelRoute="embedder")
            send("outcomes", now + 1, event=CALL, eventId=f"{request_id}e", latencyMs=1_000, **usage())
            now += 1
            request.latency += 1_000

        route = {}
        if not is_plain and rng.random() < 0.3:
            other = MODELS["control" if request.variation == "candidate" else "candidate"]
            route = rng.choice([{"fallbackUsed": True}, {"modelRoute": other}, {"modelRoute": "llama"}])
            request.fallback = True
        send("exposures", now, eventId=request_id, **route)

        own = usage()
        for number, bill in enumerate(self._draw_bills(own, usage)):
            ids = rng.choice([{"eventId": f"{request_id}b{number}"}, {"eventId": request_id + "b" * number}])
            send("outcomes", now + rng.choice([2, 90]), has_flag=False, event=CALL, **ids, **bill)
        if rng.random() < 0.2:
            request.retries = rng.randint(1, 2)
            own["evidence.calls"] = [{"ending": "failed"}] * request.retries + [{**own}]
        send("outcomes", now + 2, event=CALL, eventId=request_id, latencyMs=2_000, **own)

        has_flag = rng.random() < 0.7
        for amount in rng.sample([10, 50, 90], rng.randint(1, 2)):
            second = now + rng.choice([3, 3, 4])
            send("outcomes", second, has_flag=has_flag, event="paid", eventId=request_id, amount=amount)

    def _draw_bills(self, own, usage):
        """Return what the gateway logs of a call, and perhaps of a further call. The service may lack the price."""
        half = {name: value / 2 for name, value in own.items()}
        forms = {
            "none": [],
            "copy": [own | {"latencyMs": 9_000}],
            "other price": [own | {"estimatedCost": 7}],
            "only the cost": [{"estimatedCost": own["estimatedCost"]}],
            "halves": [half, half],
            "only price": [{**own}],
        }
        form = self.rng.choice([*forms])
        if form == "only price":
            del own["estimatedCost"]
        has_further_call = form != "halves" and self.rng.random() < 0.4
        return forms[form] + [usage() for _ in range(has_further_call)]
