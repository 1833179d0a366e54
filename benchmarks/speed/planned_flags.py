"""Counts the requests of one responder to the flag service and to a bucket, while many release plans are in their test.

The flag service is a stand-in for LaunchDarkly, the bucket is MinIO, and the settings are the defaults. There is no
traffic, so this is the cost of the control loop alone; `benchmarks.speed.deployment` includes readouts.

python -m benchmarks.speed.planned_flags [--flags 50] [--minutes 10]
"""

import argparse
import os
import time
from datetime import UTC, datetime, timedelta

from benchmarks.harness.testbed import start_testbed
from benchmarks.speed.deployment import DEFAULTS, MONTH_MINUTES, read_usage
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from responder.release.approvals import new_step
from sinks.committing.contract_store import ContractStore
from sinks.storage import open_storage
from tests.support.chaos.shipped import Processes
from tests.support.deployment.deployment import Deployment
from tests.support.flag_services.splits import LaunchDarklyFlag
from tests.support.lake.object_stores import minio_server
from tests.support.rehearsal import PLAN


class CountedFlag(LaunchDarklyFlag):
    """Answers for every flag key, and notes when it was asked."""

    def create(self):
        super().create()
        self.asked_at = []
        self.set_by_hand(0.5)

    def read(self, path):
        self.asked_at.append(time.monotonic())
        return super().read(path)


def main() -> None:
    """Print the usage of each minute. The first minutes include each flag's first readouts."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed.planned_flags", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--flags", type=int, default=50)
    parser.add_argument("--minutes", type=int, default=10)
    options = parser.parse_args()

    with (
        start_testbed() as testbed,
        minio_server(testbed.home / "minio") as minio,
        CountedFlag(testbed.home, lambda: 0) as service,
    ):
        os.environ.update(minio.environment, FLAGS_TOKEN="token", FLAGS_PROJECT="a", FLAGS_ENVIRONMENT="production")
        deployment = Deployment.make(testbed.broker.bootstrap, testbed.home / "home", lake=minio.lake, **DEFAULTS)
        _begin_tests(deployment.settings, options.flags)
        respond = ["respond", "--apply", "--service", "launchdarkly", "--url", service.url]
        with Processes(deployment, {"worker": ["worker", "--stop-at-end"], "respond": respond}) as processes:
            processes.start("worker")
            assert processes.running.pop("worker").wait() == 0, processes.log("worker")
            processes.start("respond")
            print("minute | flag service | most in 10 s | bucket | $ per month | CPU, % of a core")
            for minute in range(1, options.minutes + 1):
                print(minute, *_measure_minute(processes, minio, service), sep=" | ", flush=True)


def _begin_tests(settings, count):
    steps = ContractStore(open_storage(settings.lake)).steps
    began = datetime.now(UTC) - timedelta(days=1)
    for number in range(count):
        text = PLAN.format(key=f"chat{number}", plan="canary: 5%, test: 14d").replace("key: test", f"key: test{number}")
        (settings.flags / f"chat{number}.yaml").write_text(text)
        flag = PlannedFlag(load_contract(text, "chat.yaml"))
        steps.append(new_step(flag, "ab", flag.split_of("ab"), began, by="ada").settled("verified", began, ""), ())


def _measure_minute(processes, minio, service):
    before = read_usage(processes, minio)
    service.asked_at.clear()
    time.sleep(60)
    processes.check()
    times = [*service.asked_at]
    used = read_usage(processes, minio) - before
    burst = max((sum(start <= other < start + 10 for other in times) for start in times), default=0)
    return (
        len(times),
        burst,
        round(used["requests"]),
        round(used["dollars"] * MONTH_MINUTES),
        round(used["respond"] / 0.6),
    )


if __name__ == "__main__":
    main()
