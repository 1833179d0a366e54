"""Each file of examples/sources works with the flag file that `evidence init` writes."""

import re
from datetime import timedelta
from itertools import count
from pathlib import Path

import pytest

from contracts.durations import HOUR
from contracts.flags import load_contract
from contracts.times import to_microseconds
from operations.dev.starter import StarterFlag
from operations.relay.publisher import encode_event
from signals.backtest import read_history
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from tests.support.pages import ROOT
from tests.support.readout.releases import MODELS, Play
from tests.support.relay.records import (
    FLAG,
    TIME,
    avro,
    call_log,
    debezium,
    evaluation,
    message,
    ticket,
    ticket_schema,
    track,
)
from tests.support.relay.registry_server import registry_server
from tests.support.relay.sources import source

pytestmark = pytest.mark.slow

SOURCES = ROOT / "examples" / "sources"


class Relayed(Play):
    """A release under the file from `evidence init`, with the changes that a source file's comment names."""

    def __init__(self, root: Path, name):
        text = (SOURCES / f"{name}.yaml").read_text()
        [unit] = re.findall(r"evidence init --unit (\w+)", text) or ["user"]
        starter = StarterFlag(FLAG, MODELS["control"], MODELS["candidate"], unit).save(
            root / "flags", TIME - timedelta(days=1)
        )
        added = "".join(f"    {metric}\n" for metric in re.findall(r"^#   (\w+: \{event: .*)$", text, re.MULTILINE))
        self._text = starter.text.replace("  metrics:\n", f"  metrics:\n{added}")
        self.unit = unit
        self._offsets = count()
        super().__init__(root / "lake")

    def contract(self):
        return load_contract(self._text, "flag.yaml")

    def relay(self, name, *records, **settings):
        reader = source(name, **settings)
        for record in records:
            for kind, fields, *_ in reader.read(message(record, offset=next(self._offsets))).events:
                self.lab.publish(f"{kind}s", encode_event(fields))

    def expose_unit(self, unit_id, time=TIME):
        assignment = {"flagKey": FLAG, "variation": "control", "unitId": unit_id, "assignmentUnit": self.unit}
        self.lab.publish("exposures", encode_event({"event": "answered", "timestamp": time, **assignment}))

    def value(self, metric):
        """Return a metric of the only unit, once its windows have ended without a refusal or a mark."""
        self.expose_unit("later", TIME + timedelta(days=3))
        self.work()
        assert self.ask("SELECT count(*) FROM refused") == [(0,)]
        assert self.ask("SELECT flags FROM facts") == [([],)]
        [(value,)] = self.ask(f"FROM units_{FLAG} SELECT {metric} WHERE unit_id <> 'later'")
        return value


def test_every_shipped_file_has_a_test_here():
    tests = " ".join(name for name in globals() if name.startswith("test_"))
    assert [file.name for file in SOURCES.iterdir() if file.stem.replace("-", "_") not in tests] == []


def test_segment(tmp_path):
    play = Relayed(tmp_path, "segment")
    viewed = track("Experiment Viewed", "m1", experiment_name=FLAG, variation_name="control")
    play.relay("segment", viewed, track("Ticket Closed", "m2", resolved=True))
    assert play.value("solved") == 1


def test_go_feature_flag(tmp_path):
    play = Relayed(tmp_path, "go-feature-flag")
    play.relay("go-feature-flag", evaluation())
    assert play.value("variation") == "candidate"


def test_tickets(tmp_path):
    play = Relayed(tmp_path, "tickets")
    play.expose_unit("conv_1")
    with registry_server() as server:
        play.relay("tickets", avro(server.url, ticket_schema(), ticket()), schema_registry_url=server.url)
    assert play.value("solved") == 1


def test_debezium(tmp_path):
    play = Relayed(tmp_path, "debezium")
    play.expose_unit("c1")
    play.relay("debezium", debezium("orders")[0]["value"])
    assert play.value("revenue") == 12.5


def logged_call(number, variation, second, cost, **metadata):
    start = TIME.timestamp() + second
    caller = {"flagKey": FLAG, "variation": variation, "unitId": f"u{number}"} | metadata
    times = {"startTime": start, "endTime": start + 2, "response_time": 2}
    ids = {"id": "chatcmpl-1", "trace_id": f"{number} at {second}"}
    return call_log(
        **ids, **times, model=MODELS[variation], response_cost=cost, metadata={"requester_metadata": caller}
    )


@pytest.mark.nightly
@pytest.mark.parametrize(("metric", "value"), [("cost", 0.75), ("latency", 32_000)])
def test_litellm_with_the_steps_of_an_agent(tmp_path, metric, value):
    play = Relayed(tmp_path, "litellm")
    play.relay("litellm", *(logged_call(1, "candidate", second, 0.25, userRequestId=7) for second in (0, 10, 30)))
    assert play.value(metric) == value


@pytest.mark.nightly
def test_litellm_shows_the_guard_a_costly_candidate(tmp_path):
    play = Relayed(tmp_path, "litellm")
    for number in range(200):
        variation, cost = ("control", 0.003) if number % 4 else ("candidate", 0.06)
        play.relay("litellm", logged_call(number, variation, number, cost))
    play.work(close=False)

    [guard] = [detector for detector in detectors_of(play.contract()) if detector.name == "gross_harm"]
    start = to_microseconds(TIME)
    events = read_history(play.root, [guard], play.contract().version, 0, start + HOUR).observations[guard.name]
    signal, *_ = find_signal_changes(guard, events, TimeRange(start, start + HOUR // 12), {})
    assert "cost over" in signal.summary
