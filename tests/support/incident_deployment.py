"""A deployment whose candidate fails, and whose flag people change. It logs requests, and changes of the flag."""

import json
import os
import random
import re
from typing import NamedTuple

from contracts.durations import MINUTE, SECOND
from contracts.releases.steps import Split
from contracts.times import to_datetime
from operations.incidents import IncidentReader, with_whole_story
from responder.policy import ResponsePolicy
from responder.release.approvals import adoption
from responder.release.desk import ReleaseDesk
from responder.respond.process import ResponderConnections, ResponderProcess
from signals.store import SignalStore
from sinks.health_reader import HealthReader
from tests.support.guarded_deployment import STEP, GuardedDeployment


class FlagChange(NamedTuple):
    """An entry of the flag service's log."""

    at: int
    by: str
    serves_candidate: bool


class IncidentDeployment(GuardedDeployment):
    """Users arrive at random, about one per second for each variation."""

    def __init__(self, folder, monkeypatch, *, has_plan=False, apply=True, seed=1):
        self.has_plan, self.apply = has_plan, apply
        self.changes, self.requests = [], []
        """The flag service's log, and when each request of the candidate began."""
        self._random = random.Random(seed)  # noqa: S311  # made-up traffic
        super().__init__(folder, monkeypatch)
        self.desk = ReleaseDesk(self.storage, self.flag.key)
        if has_plan:
            flag = self.desk.read()
            self.desk.record(flag, adoption(flag, Split(0.5), to_datetime(self.time), by="ada", why="It runs"))

    def _load_flag_file(self):
        if self.has_plan:
            [file] = self.settings.flags.glob("*.yaml")
            plan = "  release: {canary: 5%, test: 14d}\n"
            file.write_text(re.sub(r"  decisionDate:.*(?=  allocation:)", plan, file.read_text(), flags=re.DOTALL))
        super()._load_flag_file()

    def new_responder(self):
        connections = ResponderConnections(
            storage=self.storage,
            open_reader=lambda: self.topics,
            release_service=self.flag.service(),
            publish=lambda _: None,
            compute=lambda _: None,
            notifier=self.inbox,
            show=lambda _: None,
            clock=self.now,
        )
        policy = ResponsePolicy(self.flag.service(), self.apply, MINUTE, 2 * MINUTE, "")
        return ResponderProcess(self.settings, policy, connections, announces_readouts=False)

    def restart_responder(self, *, apply=None):
        self.apply = self.apply if apply is None else apply
        self.responder = self.new_responder()

    def set_share(self, share):
        super().set_share(share)
        os.utime(self.flag.file, (self.time / SECOND,) * 2)
        self._log_change("a person")

    def undo(self):
        self.set_share(0.5)

    def stop_by_hand(self):
        self.set_share(0)

    def begin_harm(self):
        """Let the candidate fail after two healthy minutes, until a rule raises a signal."""
        self.run(2 * MINUTE)
        self.candidate_fails = True
        assert self.run(5 * MINUTE, until=self.signals)

    def signals(self):
        return SignalStore(self.storage).all()

    def have_signals_ended(self):
        return all(signal.ended for signal in self.signals())

    def is_rolled_back(self):
        targeting = json.loads(self.flag.file.read_text())["flags"][self.flag.key].get("targeting")
        return not re.search(r'"candidate", [1-9]', json.dumps(targeting))

    def listed(self):
        """Return the newest incident, as lists and the status see it."""
        complete_through = HealthReader(self.storage).read(self.time).complete_through
        return IncidentReader(self.storage).read(self.time, complete_through)[-1]

    def incident(self):
        """Return the newest incident, as its page sees it."""
        return with_whole_story(self.storage, self.listed(), self.time)

    def _log_change(self, by):
        serves_candidate = not self.is_rolled_back()
        if not self.changes or self.changes[-1].serves_candidate != serves_candidate:
            self.changes.append(FlagChange(self.time, by, serves_candidate))

    def _respond(self):
        self.responder.tracker.refresh()
        super()._respond()
        if self.has_plan:
            self.responder.conductor.step(self.now)
        self._log_change("the responder")

    def _serve(self):
        share = 0 if self.is_rolled_back() else self.share
        began_at = (self.time - STEP) // 1000 * 1000  # events have milliseconds
        while (began_at := began_at + round(self._random.expovariate(2) * 1000) * 1000 + 1000) < self.time:
            variation = "candidate" if self._random.random() < share else "control"
            self._source += self._events(variation, began_at)
            if variation == "candidate":
                self.requests.append(began_at)
