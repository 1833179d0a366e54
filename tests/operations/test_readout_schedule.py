"""The responder's readouts on a simulated clock. Each test decides when a readout ends."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from contracts.durations import HOUR, MINUTE, SECOND
from operations.readout_jobs.compute import ComputedReadout
from operations.readout_jobs.schedule import ReadoutDemand, ReadoutSchedule
from operations.readout_jobs.stored import read_stored
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.committing.manifest import Gap
from sinks.guard_chain import unreported_workers
from sinks.maintenance.forgetting import UnitRemover
from sinks.pipeline_health import PipelineHealth
from sinks.storage import LocalStorage
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.auditing import replace_manifest
from tests.support.pipeline.lab import FLAG, TOPICS, Lab, contract, exposure


class Responder:
    """A schedule whose readouts have names such as "compare large" and "refresh large"."""

    def __init__(self, lab):
        self.lab = lab
        self.health = PipelineHealth()
        self.running = {}
        self.demands = {each.flag_key: ReadoutDemand(each, has_plan=True) for each in lab.contracts}
        self.schedule = ReadoutSchedule(
            Settings(lake=str(lab.storage.root), bootstrap_servers="127.0.0.1:1"),
            MemoryReader({topic: {0: []} for topic in TOPICS}),
            SimpleNamespace(read=lambda _: self.health),
            compute=lambda flag: (f"compare {flag}", lab.now),
            compute_slow=lambda flag: (f"compare {flag}", lab.now),
            refresh=lambda flag: (f"refresh {flag}", self.stored_at(flag)),
            start=self._start,
            interval=None,
        )
        self.step(0)

    def _start(self, work):
        name, as_of = work()
        assert name not in self.running
        self.running[name] = Future(), SimpleNamespace(as_of=as_of)
        return self.running[name][0]

    def step(self, after=MINUTE):
        self.lab.now += after
        for _ in range(2):  # the first step frees a lane, and the second uses it
            self.schedule.step(self.demands, self.lab.clock)
        return {*self.running}

    def end(self, name, *, cpu=None, fails=False):
        future, result = self.running.pop(name)
        usual_cpu = 10 * MINUTE if name == "compare large" else SECOND
        future.set_result(ComputedReadout(None if fails else result, cpu or usual_cpu, b"figures"))
        return self.step(0)

    def approve(self, flag):
        self.lab.now += SECOND
        self.demands[flag] = self.demands[flag]._replace(read_through=self.lab.now)
        return self.step(0)

    def stored_at(self, flag="large"):
        stored = read_stored(self.lab.storage, flag)
        return stored and stored.inputs.at


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr("operations.readout_jobs.inputs.COST_PER_ROW", MINUTE)
    lab = Lab(LocalStorage(tmp_path), tuple(contract(FLAG.replace("route", flag)) for flag in ("large", "small")))
    open_lake(lab.storage, lambda: "lake")
    lab.publish("exposures", *(exposure(unit, 11, flagKey="large") for unit in "ab"))
    lab.checkpoint(lab.reader(), close=False)
    return lab


@pytest.fixture
def responder(lab):
    """Give a responder whose first comparison of the large flag is still running."""
    responder = Responder(lab)
    assert responder.end("compare small") == {"compare large"}
    return responder


def forget(lab):
    UnitRemover(lab.storage, ["a"], clock=lab.clock, new_id=lab.new_id).forget(0)


def record_gap(lab):
    gap = Gap(generation=1, topic="outcomes", partition=0, kind="outcome", reason="expired", recorded_at=lab.now)
    replace_manifest(lab.storage, lab.writer().base.model_copy(update={"gaps": (gap,)}))


def test_an_approved_stage_waits_for_no_other_flag(responder, lab):
    assert responder.approve("small") == {"compare large", "compare small"}
    assert not responder.schedule.newest["small"].covers(lab.now, 0)
    assert responder.end("compare small") == {"compare large"}
    assert responder.schedule.newest["small"].covers(lab.now, 0)


def test_a_comparison_that_began_before_an_approval_does_not_check_it(responder, lab):
    responder.approve("large")
    assert responder.end("compare large") == {"compare large"}
    assert not responder.schedule.newest["large"].covers(lab.now, 0)
    assert responder.end("compare large") == set()


@pytest.mark.parametrize(("cpu", "waits"), [(30 * SECOND, False), (30 * SECOND + 1, True)])
def test_slow_flags_take_turns(responder, cpu, waits):
    responder.approve("small")
    responder.end("compare small", cpu=cpu)
    assert ("compare small" not in responder.approve("small")) == waits
    assert responder.end("compare large") == {"compare small"}


def test_a_failing_flag_delays_only_itself(responder):
    responder.end("compare large", fails=True)
    assert (responder.step(HOUR), responder.schedule.failing) == ({"compare small"}, {"large"})
    assert "compare large" in responder.step(40 * MINUTE)


def test_a_restarted_responder_only_refreshes_a_stored_comparison(responder, lab):
    responder.end("compare large")
    assert responder.step() == set()
    assert Responder(lab).step() == {"refresh large", "compare small"}


@pytest.mark.parametrize("change", [forget, record_gap])
def test_a_deletion_or_a_gap_replaces_a_comparison_without_a_pause(responder, lab, change):
    responder.end("compare large")
    change(lab)
    assert responder.step() == {"compare large", "refresh large", "compare small"}


def test_a_comparison_from_before_a_deletion_is_never_written(responder, lab, monkeypatch):
    forget(lab)
    written = []
    monkeypatch.setattr(LocalStorage, "replace", lambda _, name, _data: written.append(name))
    responder.end("compare large")
    assert not written
    assert "compare large" in responder.step()


def test_a_comparison_is_deleted_if_a_unit_is_forgotten_while_it_is_written(responder, lab, monkeypatch):
    write = LocalStorage.replace
    monkeypatch.setattr(LocalStorage, "replace", lambda *arguments: (forget(lab), write(*arguments)))
    responder.end("compare large")
    assert responder.stored_at() is None


@pytest.mark.parametrize("fails", [False, True])
def test_a_late_refresh_does_not_bring_back_an_older_comparison(responder, lab, fails):
    responder.end("compare large")
    responder.step(2 * HOUR)
    responder.end("compare large", fails=fails)
    responder.end("refresh large")
    newest = responder.schedule.newest.get("large")
    assert (newest and newest.result.as_of) == (None if fails else lab.now)


def test_the_newer_comparison_of_two_responders_wins_although_it_ends_first(responder, lab):
    lab.now += SECOND
    began = lab.now
    Responder(lab).end("compare large")
    responder.end("compare large")
    assert (responder.stored_at(), responder.step()) == (began, {"refresh large"})
    responder.end("refresh large")
    assert responder.schedule.newest["large"].result.as_of == began


def test_no_readout_from_before_a_problem_of_the_pipeline_is_kept(responder, lab):
    responder.health = PipelineHealth(problems=[unreported_workers(lab.now)])
    assert responder.step(SECOND) == {"compare large", "compare small"}
    responder.end("compare large")
    assert responder.schedule.newest == {}
    assert "refresh large" in responder.step()
