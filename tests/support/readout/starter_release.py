"""A release with the flag file of `evidence init`, and the events that the clients publish."""

import json
from pathlib import Path

from contracts.durations import HOUR
from contracts.times import format_time, to_datetime
from operations.dev.starter import StarterFlag
from tests.support.rehearsal import Rehearsal

MODELS = {"control": "gpt-4.1", "candidate": "gpt-5"}


class StarterRehearsal(Rehearsal):
    """Its `plan` is the block `release`, as a dictionary."""

    unpriced = ()
    """The variations whose calls have no cost."""

    def write_file(self, directory, plan):
        starter = StarterFlag(self.flag.key, *MODELS.values(), plan=plan)
        return Path(starter.save(directory, to_datetime(self.now)).file)

    def serve(self, hours, users, solves=lambda *_: 0.6, failing=()):
        """Answer new users, of whom one in five has the plan `enterprise`. The variations in `failing` fail."""
        assign = self.flag.sdk()
        for _ in range(users):
            self.now += round(hours * HOUR / users)
            self.users += 1
            user = f"user {self.users}"
            attributes = {"plan": "free" if self.users % 5 else "enterprise"}
            variation = assign(user, attributes) or "control"

            event = {"flagKey": self.flag.key, "unitId": user, "variation": variation}
            event["timestamp"] = format_time(self.now)
            route = {"modelRoute": MODELS[variation], "assignmentUnit": "user", "failed": variation in failing}
            self._send("exposures", event="answer", attributes=attributes, **event, **route)
            if variation not in failing:
                latency, cost = self.random.lognormal(0, 0.35, 2) * (800, 0.003)
                price = {} if variation in self.unpriced else {"estimatedCost": cost}
                self._send("outcomes", event="ai_model_call", latencyMs=latency, outputTokens=200, **price, **event)
                solved = self.random.random() < solves(variation, attributes)
                self._send("outcomes", event="task_done", solved=solved, **event)
        self.work()

    def _send(self, topic, **fields):
        self.publish(topic, json.dumps(fields).encode())
