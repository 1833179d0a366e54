"""Plays the past weeks of one flag through Kafka into a lake, for `benchmarks.speed.flag_age`.

A release has a day of canary and four days of A/B test. Two of three candidates then win, and each release is finished.
The same users return all year. A week's events depend only on how long ago it is, so lakes of any age end alike.
"""
# ruff: noqa: S311 - simulated traffic

import json
import random
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from uuid import uuid4

from confluent_kafka.admin import AdminClient, ConfigResource

from contracts.flags import load_contract
from contracts.releases.plan import StepKind
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from contracts.wire.columns import KINDS
from operations.publishing import SyntheticMessage, publish
from responder.release.approvals import new_step
from runtime.clock import Clock
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests, open_lake
from sinks.maintenance.compaction import TableCompactor
from sinks.storage import open_storage
from tests.support.commands import run

FLAG: Final = "answer"
DAY_S: Final = 86_400

_DAILY_ACTIVE: Final = 0.4
_DAYS_OF_LAST_WEEK: Final = 4.5

_Steps = Sequence[tuple[int, StepKind, float]]
"""The day of each step in its week, its kind, and the candidate's share."""
_TEST: Final[_Steps] = ((0, "canary", 0.05), (1, "ab", 0.5))
_WIN: Final[_Steps] = ((5, "expand", 1), (6, "finish", 1))
_LOSS: Final[_Steps] = ((5, "stop", 0), (6, "finish", 0))


@dataclass(frozen=True)
class AgingFlag:
    """A flag with the file of `evidence init`. `settings` name its broker, topics, folder of flag files and lake."""

    settings: Mapping[str, str]
    users: int

    def play(self, weeks: int, releases: int) -> None:
        """Play the weeks up to now. The first weeks have a release each; that of the last week is still in its test."""
        self._run("init", FLAG, "--names", "v1,v2", "--control", "model-v1", "--candidate", "model-v2", "--canary=5%")
        self._file.write_text(re.sub(r"test: \w+", "test: 4d", self._file.read_text()))
        self._run("topics", "create", "--partitions", "12")
        self.keep_old_records()
        open_lake(open_storage(self.settings["EVIDENCE_LAKE"]), lambda: "lake")  # the first steps precede the worker

        now = time.time()
        for week in range(weeks):
            weeks_ago = weeks - 1 - week
            start = now - (7 * weeks_ago + _DAYS_OF_LAST_WEEK) * DAY_S
            if 0 < week < releases:
                self._run("release", "next", FLAG, "--candidate", f"model-v{week + 2}", "--name", f"v{week + 2}")
            wins = weeks_ago % 3 != 2 or releases == 1
            if week < releases:
                self._take_steps(start, now, wins=wins)
            self.publish(self._week(random.Random(weeks_ago), start, now, gain=0.12 if wins else -0.03))
            self.work()
        self.compact()

    def keep_old_records(self) -> None:
        """Turn off the topics' retention, since records have the time of their event."""
        admin = AdminClient({"bootstrap.servers": self.settings["EVIDENCE_BOOTSTRAP_SERVERS"]})
        names = [self.settings[f"EVIDENCE_{kind.upper()}S_TOPIC"] for kind in KINDS]
        topics = [ConfigResource("topic", name, set_config={"retention.ms": "-1"}) for name in names]
        for change in admin.alter_configs(topics).values():
            change.result()

    def compact(self) -> None:
        """Merge the files of past days, as a worker would have done that had run all the time."""
        storage = open_storage(self.settings["EVIDENCE_LAKE"])
        compactor = TableCompactor(storage, clock=Clock().now, new_id=lambda: uuid4().hex[:12])
        for manifest in newest_manifests(storage):
            while merged := compactor.compact(manifest):
                manifest = merged  # noqa: PLW2901

    def publish_requests(self, count: int) -> None:
        """Publish requests that end now."""
        flag = self.planned()
        draw = random.Random()
        messages: list[SyntheticMessage] = []
        for user in draw.choices(range(self.users), k=count):
            variation = self._variation(flag, user, flag.step_log.split.share)
            messages += _request(draw, user, variation, time.time(), solved=0.6)
        self.publish(messages)

    def publish_flagless(self, weeks: int) -> None:
        """Publish the tasks of these weeks that another service reports, without a flag."""
        now = time.time()
        for days_ago in range(7 * weeks - 3, 0, -1):
            draw = random.Random(days_ago)
            times = sorted(now - (days_ago - draw.random()) * DAY_S for _ in range(self.users // 2))
            tasks = ({"event": "task_done", "solved": draw.random() < 0.6} for _ in times)
            users = draw.choices(range(self.users), k=len(times))
            self.publish(map(_message, ["outcome"] * len(times), users, times, tasks, strict=True))

    def publish(self, messages: Iterable[SyntheticMessage]) -> None:
        topics = {kind: self.settings[f"EVIDENCE_{kind.upper()}S_TOPIC"] for kind in KINDS}
        publish({"bootstrap.servers": self.settings["EVIDENCE_BOOTSTRAP_SERVERS"]}, topics, messages)

    def work(self) -> None:
        self._run("worker", "--stop-at-end")

    def planned(self) -> PlannedFlag:
        steps = ContractStore(open_storage(self.settings["EVIDENCE_LAKE"])).steps
        return PlannedFlag(load_contract(self._file.read_text(), self._file.name), steps.read(FLAG))

    @property
    def _file(self) -> Path:
        return Path(self.settings["EVIDENCE_FLAGS"], f"{FLAG}.yaml")

    def _run(self, *arguments: str) -> None:
        ended = run(self.settings, *arguments, timeout_s=900)
        if ended.returncode:
            raise RuntimeError(f"evidence {arguments[0]} has failed: {ended.stderr[-2000:]}")

    def _take_steps(self, start: float, now: float, *, wins: bool) -> None:
        steps = ContractStore(open_storage(self.settings["EVIDENCE_LAKE"])).steps
        for day, kind, share in (*_TEST, *(_WIN if wins else _LOSS)):
            if (second := start + day * DAY_S) < now:
                flag = self.planned()
                at = datetime.fromtimestamp(second, UTC)
                steps.append(
                    new_step(flag, kind, Split.of(share), at, by="ada").settled("verified", at, ""), flag.records
                )

    def _week(self, draw: random.Random, start: float, now: float, gain: float) -> Iterator[SyntheticMessage]:
        flag = self.planned()
        for day in range(7):
            since = start + day * DAY_S
            share = [step.split.share for step in flag.records if step.approved_at.timestamp() <= since + 1][-1]
            active = [user for user in range(self.users) if draw.random() < _DAILY_ACTIVE]
            visits = [(since + draw.uniform(60, DAY_S), user) for user in active for _ in range(draw.randint(1, 7))]
            for end, user in sorted(visits):
                if end < now:
                    variation = self._variation(flag, user, share)
                    yield from _request(draw, user, variation, end, solved=0.6 + gain * (variation == flag.candidate))

    def _variation(self, flag: PlannedFlag, user: int, share: float) -> str:
        bucket = random.Random(f"{flag.candidate} {user}").random()
        return flag.candidate if bucket < share else flag.control


def _request(draw: random.Random, user: int, variation: str, end: float, solved: float) -> Iterator[SyntheticMessage]:
    """Yield an exposure and its call. A third of the requests also report their task."""
    seconds = draw.lognormvariate(0, 0.6)
    event_id = f"{draw.getrandbits(128):032x}"
    named = {"flagKey": FLAG, "variation": variation}

    route = {"modelRoute": f"model-{variation}", "assignmentUnit": "user", "fallbackUsed": False}
    yield _message("exposure", user, end - seconds, {"event": "answered", "eventId": event_id} | named | route)

    usage = {"latencyMs": round(1_000 * seconds, 3), "estimatedCost": round(0.002 * seconds, 6), "modelCalls": 1}
    usage |= {"inputTokens": 300, "outputTokens": int(200 * seconds)}
    usage |= dict.fromkeys(["refused", "filtered", "truncated", "empty"], False)
    yield _message("outcome", user, end, {"event": "ai_model_call", "eventId": f"{event_id}.call"} | named | usage)

    if draw.random() < 1 / 3:
        yield _message("outcome", user, end, {"event": "task_done", "solved": draw.random() < solved} | named)


def _message(kind: str, user: int, second: float, fields: Mapping[str, object]) -> SyntheticMessage:
    unit = f"user_{user:08}"
    event = {"unitId": unit, "timestamp": datetime.fromtimestamp(second, UTC).isoformat(), **fields}
    return SyntheticMessage(kind, unit.encode(), json.dumps(event).encode(), int(second * 1_000))
