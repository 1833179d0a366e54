"""Plays a deployment in which no request fails, and both variations are equally good."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

import yaml

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.times import format_time, to_datetime
from operations.dev.starter import StarterFlag
from tests.support.guarded_deployment import GuardedDeployment, SimulatedWorker
from unit_metrics.views import connect


@dataclass(frozen=True)
class Phase:
    """A time with steady traffic."""

    minutes: float
    control: float = 0
    candidate: float = 0
    """Requests per minute."""
    split: float | None = None
    """The candidate's share that somebody sets at the start: in the flag service, and unless 0 or 1, in the file."""


@dataclass(frozen=True)
class Habits:
    """What is unusual about a deployment. All else is as `evidence init` writes it."""

    phases: Sequence[Phase] = (Phase(6 * 60, control=1, candidate=1),)
    split: float = 0.5
    """The candidate's first share. With 1, it has won its test."""
    reads_split: bool = True
    """Whether the responder can ask the flag service for the split."""
    telemetry_rule: str = "{for: 5m, rollBack: true}"
    accounts: int = 10**12
    """How many units each variation has."""
    fields: Mapping[str, object] = field(default_factory=dict)
    """Further fields of every event."""
    shop_events: Callable[[bool], Sequence[dict]] = lambda _buys: ()
    shop_metric: Mapping[str, object] | None = None
    """The outcomes `shop` of a user who buys or does not, and the guardrail metric that reads them."""
    export_days: Sequence[int] = ()
    """If given, events are published only on these days, and a worker runs twice a day, without a responder."""
    has_prompt_flag: bool = False
    """Whether each request is also under another team's flag, which tests two prompts."""
    allowed_pages: int = 0
    """The false alarms that the manual states."""


class HealthyDeployment(GuardedDeployment):
    """Sends the traffic of its habits, whatever the flag serves."""

    def __init__(self, folder, monkeypatch, habits):
        self._habits, self._random, self._waiting = habits, Random(1), []  # noqa: S311
        options = {"reads_split": habits.reads_split, "telemetry_rule": habits.telemetry_rule}
        super().__init__(folder, monkeypatch, share=habits.split, **options)
        if habits.has_prompt_flag:
            StarterFlag("prompt", "p1", "p2", compares="prompts").save(self.settings.flags, to_datetime(self.time))
            super()._load_flag_file()
            self.worker = SimulatedWorker(self)

    def play(self):
        start = self.time
        for phase in self._habits.phases:
            self._waiting += self._traffic(phase, start)
            start += round(phase.minutes * MINUTE)

        if self._habits.export_days:
            self._play_exports()
        else:
            for phase in self._habits.phases:
                self._play_live(phase)

    def run_worker_once(self):
        worker = SimulatedWorker(self)
        worker.close_due_windows()
        worker.step()
        worker.stop_at_end()

    def ask(self, sql):
        with connect(self.settings.lake) as connection:
            return connection.execute(sql).fetchall()

    def _play_live(self, phase):
        """Alarms follow a change, so the first eight minutes pass in small steps, and the rest in large steps."""
        if phase.split is not None:
            self.set_share(phase.split)
            self._load_flag_file()
            self.worker = SimulatedWorker(self)

        length = round(phase.minutes * MINUTE)
        rest = max(length - 8 * MINUTE, 0)
        self.run(length - rest, step=30 * SECOND)
        self.run(rest, step=rest // 4)
        self.worker.close_due_windows()

    def _play_exports(self):
        start = self.time
        for day in range(1, max(self._habits.export_days) + 1):
            self.time = start + day * DAY - HOUR
            self.run_worker_once()

            self.time += HOUR
            if day in self._habits.export_days:
                self._serve()
            self.run_worker_once()

    def _load_flag_file(self):
        [path] = self.settings.flags.glob("*.yaml")
        file = yaml.safe_load(path.read_text())
        experiment = file["experiment"]
        if self._habits.split == 1:
            experiment["states"][1:] = [{"state": "decision", "from": format_time(self.time)}]
        if 0 < self.share < 1:
            experiment["allocation"] = {"control": 1 - self.share, "candidate": self.share}
        if metric := self._habits.shop_metric:
            experiment["metrics"]["shop"] = {"event": "shop", "window": "1h", "goal": "increase", **metric}
            experiment["guardrailMetrics"] = ["latency", "cost", "shop"]
        path.write_text(yaml.safe_dump(file))
        super()._load_flag_file()

    def _serve(self):
        for time, topic, event in self._waiting:
            if time <= self.time:
                self._append(topic, json.dumps(event).encode(), self.time if self._habits.export_days else time)
        self._waiting = [entry for entry in self._waiting if entry[0] > self.time]

    def _traffic(self, phase, start):
        """Yield the time, topic and fields of each event of a phase."""
        rates = {"control": phase.control, "candidate": phase.candidate}
        requests = [
            (start + round((number + self._random.random()) / rate * MINUTE), variation)
            for variation, rate in rates.items()
            for number in range(int(rate * phase.minutes))
        ]
        for time, variation in sorted(requests):
            unit = f"{variation} {self._random.randrange(self._habits.accounts)}"
            common = {"flagKey": self.flag.key, "unitId": unit, "variation": variation, **self._habits.fields}
            copies = self._with_prompt_flag(common) if self._habits.has_prompt_flag else [common]
            for order, (topic, fields) in enumerate(self._request(variation)):
                shared_id = {"eventId": f"{time}-{order}"} if self._habits.has_prompt_flag else {}
                for copy in copies:
                    yield time, topic, fields | copy | shared_id | {"timestamp": format_time(time + order * 1_000)}

    def _with_prompt_flag(self, common):
        variation, prompt = self._random.choice([("control", "p1"), ("candidate", "p2")])
        common = common | {"promptVersion": prompt}
        return [common, common | {"flagKey": "prompt", "variation": variation}]

    def _request(self, variation):
        random = self._random
        model = "old" if variation == "control" else "new"
        yield "exposures", {"event": "answer", "modelRoute": model, "assignmentUnit": "user"}
        yield "outcomes", {"event": "ai_model_call", "latencyMs": random.uniform(600, 900), "estimatedCost": 0.01}
        yield "outcomes", {"event": "task_done", "solved": random.random() < 0.7}
        for fields in self._habits.shop_events(random.random() < 0.4):
            yield "outcomes", {"event": "shop", **fields}
