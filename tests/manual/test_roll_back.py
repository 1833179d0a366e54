"""examples/roll_back.py posts the signals that ask for a rollback, each once."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest
from confluent_kafka import Producer

from signals.signal import SIGNALS_TOPIC
from tests.support import ROOT
from tests.support.flag_services.apis import webhook
from tests.support.kafka.mock_brokers import mock_brokers
from tests.support.signals.example import SIGNAL

pytestmark = pytest.mark.slow

SCRIPT = ROOT / "examples" / "roll_back.py"


@contextmanager
def started(bootstrap, url, *options):
    """Run the example; give the signal and the rest of each line that it prints."""
    environment = os.environ | {"EVIDENCE_BOOTSTRAP_SERVERS": bootstrap, "ROLLBACK_WEBHOOK": url}
    command = [sys.executable, str(SCRIPT), *options]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield (tuple(line.strip().split(" ", 2)[1:]) for line in process.stdout)
        finally:
            process.kill()


def test_a_severe_signal_is_posted_once_and_only_with_apply():
    now = time.time_ns() // 1_000
    severe = SIGNAL.model_copy(update={"time": now - 30_000_000, "exposures_topic": "exposures"})
    others = {
        "drill": {"exposures_topic": "staging.exposures"},
        "warning": {"severity": "warning"},
        "segment": {"segment": "plan=enterprise"},
        "old": {"time": now - 2 * 3_600_000_000},
        "fallback": {"variation": "fallback"},
        "shared": {"evidence": SIGNAL.evidence.model_copy(update={"numbers": {"target_is_healthier": 0}})},
    }
    changes = [{"id": name} | each for name, each in others.items()] + [{"id": "over"}, {"id": "over", "ended": now}]
    signals = [severe.model_copy(update=each) for each in changes] + [severe] * 2
    hook = webhook()
    hook.status = 503
    with mock_brokers([SIGNALS_TOPIC], [], 0) as bootstrap, hook.serving() as url:
        producer = Producer({"bootstrap.servers": bootstrap})
        for signal in signals:
            producer.produce(SIGNALS_TOPIC, signal.to_bytes(), severe.flag_key)
        assert producer.flush(60) == 0

        with started(bootstrap, url) as dry_run, started(bootstrap, url, "--apply") as real:
            said, done = (dict(next(lines) for _ in range(len(others) + 1)) for lines in (dry_run, real))
            hook.status = 200
            assert (severe.id, "posted") in real

    assert said.pop(severe.id) == "left to people: run with --apply to post it"
    assert done.pop(severe.id).startswith("is tried again")
    assert said == done
    assert [name for name, what in done.items() if what.startswith("left to people")] == [*others]
    assert hook.changes == [("POST", "/", json.loads(severe.to_bytes()))]
