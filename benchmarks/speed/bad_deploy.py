"""Measures the repair of a bad deploy: a service sends `userId` instead of `unitId`, and on-call replays the records.

Each step is compared with a worker that reads as many valid records. Fails if a record is missing at the end.

python -m benchmarks.speed.bad_deploy [--records 200000]
"""

import argparse
import json
import time
from collections.abc import Iterator, Mapping

from benchmarks.harness.testbed import Usage, run_evidence, start_testbed
from benchmarks.workloads.stream import EXAMPLE, PLAIN, Stream
from contracts.times import format_time
from operations.publishing import SyntheticMessage
from tests.support.commands import run


def main() -> None:
    """Print a row of a table for each step of the repair."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.bad_deploy", description=__doc__.split("\n")[0])
    parser.add_argument("--records", type=int, default=200_000)
    records = parser.parse_args().records

    with start_testbed() as testbed:
        settings = testbed.prepare("deploy", Stream(PLAIN, 0, EXAMPLE), exposures(records, "userId"), partitions=2)
        with testbed.run(settings) as programs:
            steps = repair(programs.settings)

            testbed.publish("deploy", exposures(records, "unitId"))
            valid = run_evidence(programs.settings, "worker", "--stop-at-end")
            stored = count_events(programs.settings)

    if stored != 2 * records:
        raise SystemExit(f"only {stored:,} of {2 * records:,} records are in the lake")

    print("| step | CPU seconds | times the worker on valid records | peak MB |\n|---|---:|---:|---:|")
    for title, usage in {"the worker reads as many valid records": valid, **steps}.items():
        print(f"| {title} | {usage.cpu:.1f} | {usage.cpu / valid.cpu:.1f} | {usage.peak / 2**20:,.0f} |")


def repair(settings: Mapping[str, str]) -> dict[str, Usage]:
    """Run the commands of the repair in their order, and return what each command needed."""
    example = f"{settings['EVIDENCE_EXPOSURES_TOPIC']}/0/0"
    commands = {
        "the worker rejects the records": ["worker", "--stop-at-end"],
        "`dlq ls`": ["dlq", "ls"],
        "`dlq replay`": ["dlq", "replay", "--like", example, "--rename", "userId=unitId"],
        "the worker reads the replayed records": ["worker", "--stop-at-end"],
        "`dlq ls` afterwards": ["dlq", "ls"],
    }
    return {title: run_evidence(settings, *arguments) for title, arguments in commands.items()}


def exposures(count: int, unit_field: str) -> Iterator[SyntheticMessage]:
    """Yield four exposures per conversation, with the conversation's ID in the field `unit_field`."""
    now_ms = time.time_ns() // 1_000_000
    timestamp = format_time(now_ms * 1_000)
    for number in range(count):
        conversation = number // 4
        unit_id = f"conv_{conversation}"
        variation, model = (("control", "support_model_a"), ("candidate", "support_model_b"))[conversation % 2]

        exposure = {
            "event": "answered",
            "eventId": f"{unit_field}-{number}",
            "flagKey": "support_answer_model_route",
            "assignmentUnit": "conversation",
            unit_field: unit_id,
            "variation": variation,
            "modelRoute": model,
            "timestamp": timestamp,
        }
        yield SyntheticMessage("exposure", unit_id.encode(), json.dumps(exposure).encode(), now_ms)


def count_events(settings: Mapping[str, str]) -> int:
    answer = run(settings, "query", "--json", "SELECT count(*) AS events FROM all_events")
    answer.check_returncode()
    return int(json.loads(answer.stdout)["events"])


if __name__ == "__main__":
    main()
