"""Plays a release in which some records are damaged, and runs `evidence dlq` on its lake without a broker."""

import json
import re
import shlex

from tests.support.commands import run_here
from tests.support.readout.releases import MINUTE, Play, at, metric, said

SECOND = MINUTE / 60


def dlq(lake, *arguments, code=0):
    """Run a command, check its exit code, and return its output."""
    variables = {"EVIDENCE_LAKE": str(lake), "EVIDENCE_BOOTSTRAP_SERVERS": "127.0.0.1:1"}
    ended = run_here(variables, "dlq", *arguments)
    assert ended.returncode == code, ended
    return ended.stdout + ended.stderr


def waive_as_advised(lake, result):
    """Run the commands that a readout prints."""
    commands = re.findall(r"evidence dlq (waive .+? --why TEXT)", said(result))
    assert commands, said(result)
    for command in commands:
        dlq(lake, *shlex.split(command))


class DamagePlay(Play):
    """Users of alternating variations have five tasks each. Records have their unit as key, and a true Kafka time."""

    def __init__(self, root, **fields):
        metrics = {"solved": metric("solved", "mean", "mean", "increase")}
        super().__init__(root, **{"metrics": metrics, "guardrailMetrics": [], "minimumUnits": 50} | fields)

    def users(self, count=120):
        """Expose users, and yield the time, ID and variation of each."""
        for number in range(count):
            user = 0.1 + 2 * number / count, f"u{number}", ("control", "candidate")[number % 2]
            self.expose(*user)
            yield user

    def tasks(self, day, unit, variation, *, is_better=True):
        """Return a user's outcomes. The first three are solved, and in a better candidate mostly the fourth too."""
        solved = 3 + (is_better and variation == "candidate" and self.rng.random() < 0.8)
        return [
            self.event(day + (10 + task) * SECOND, unit, variation, solved=bool(task < solved)) for task in range(5)
        ]

    def better_users(self, count=120):
        """Like `users`, and publish their outcomes."""
        for day, unit, variation in self.users(count):
            for task in self.tasks(day, unit, variation):
                self.publish(day, unit, task)
            yield day, unit, variation

    @staticmethod
    def event(day, unit, variation, **fields):
        time = at(day).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        return {"event": "done", "flagKey": "route", "unitId": unit, "variation": variation, "timestamp": time} | fields

    def publish(self, day, unit, value, topic="outcomes"):
        """Publish an event or bytes, half a minute after `day`."""
        position = topic, len(self.lab.logs[topic])
        self.lab.record_times[position] = int(at(day + 30 * SECOND).timestamp() * 1e6)
        self.lab.keys[position] = unit.encode()
        self.lab.publish(topic, json.dumps(value).encode() if isinstance(value, dict) else value)

    def read(self, **options):
        """Return the readout once all metric windows have ended."""
        if not self.lab.published:
            self.call(self.now + 0.5, "last", "control")
        return super().read(**options)
