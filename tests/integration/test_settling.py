"""On-call can settle whatever a page counts, with the commands that the page shows."""

import html
import json
import re
import shlex
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from confluent_kafka import OFFSET_END, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from contracts.dead_letters import DLQ_SUFFIX
from operations.dead_letters.reading import DeadLetterFilter, read_letters
from readout.observe.data_quality.dead_letters import DeadLetterCounter
from readout.observe.data_quality.orphans import count_orphans
from readout.show.web.dead_letters import dead_letters_page
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from tests.support.commands import environment, run_here
from tests.support.deployment.deployment import Deployment, exposure, outcome
from tests.support.pipeline.lab import FLAG

pytestmark = pytest.mark.nightly

LONG_METRIC = FLAG.replace("24h", "7d") + "  factWindow: 1d\n"


def run(deployment, command, code=0):
    """Run a command line, check its exit code, and return its output."""
    ended = run_here(environment(deployment.settings), *shlex.split(command)[1:])
    assert ended.returncode == code, ended
    return ended.stdout


def first_advice(shown):
    return re.search(r"^  (evidence dlq .+)", shown, re.MULTILINE)[1]


def command_on_page(deployment):
    """Return the first command on the page of dead letters; None if the page counts no dead letter."""
    groups = DeadLetterCounter(deployment.settings.lake).count(Clock().now()).groups
    command = re.search(
        r"<code>(evidence dlq .+?)</code>", dead_letters_page(None, groups, [], None, datetime.now(UTC))
    )
    return command and html.unescape(command[1])


def expire_dead_letters(deployment):
    queues = [topic + DLQ_SUFFIX for topic in deployment.settings.topics]
    admin = AdminClient(deployment.settings.librdkafka())
    for deletion in admin.delete_records([TopicPartition(queue, 0, OFFSET_END) for queue in queues]).values():
        deletion.result()


def test_expired_dead_letters_leave_the_page_by_its_own_commands(apache, tmp_path):
    deployment = Deployment.make(apache.bootstrap, tmp_path, partitions=1)
    refused = [
        replace(outcome("a", 1), value=b"{"),
        outcome("b", 1, flagKey="other"),
        outcome("c", 1, timestamp="soon"),
    ]
    deployment.publish([*refused, outcome("nobody", 1), exposure("early", 6), outcome("early", 1.5)])
    deployment.publish([exposure("today", 100)])
    deployment.read_to_end("--close-windows")
    expire_dead_letters(deployment)

    assert sum(group["letters"] for group in json.loads(run(deployment, "evidence dlq ls --json"))) == 5
    assert "has expired" in run(deployment, "evidence dlq replay --flag=other", code=4)
    shown = json.loads(run(deployment, f"{command_on_page(deployment)} --json"))
    assert (shown["from_lake"], shown["value"], shown["refused_at"]) == (True, None, None)

    verbs = []
    while command := command_on_page(deployment):
        advice = first_advice(run(deployment, command))
        run(deployment, advice)
        verbs.append(advice.split()[2])
        assert len(verbs) <= 4
    assert verbs == ["dismiss", "dismiss", "dismiss", "replay"]
    assert run(deployment, "evidence dlq ls") == "no dead letters\n"
    assert run(deployment, "evidence dlq dismiss --reason not_json --undo") == "1 dead letter listed again\n"


def test_waived_dead_letters_are_resolved_and_not_replayed(apache, tmp_path):
    deployment = Deployment.make(apache.bootstrap, tmp_path, partitions=1)
    deployment.publish([exposure("a", 0), outcome("a", 1, flagKey="typo")])
    deployment.read_to_end()
    assert run(deployment, "evidence dlq waive --why 'published again'") == "1 dead letter waived\n"

    replay = "evidence dlq replay --set flagKey=route --json"
    assert run(deployment, "evidence dlq ls") == "no dead letters\n"
    assert command_on_page(deployment) is None
    assert json.loads(run(deployment, replay))["sent"] == 0

    run(deployment, "evidence dlq waive --undo")
    assert json.loads(run(deployment, replay))["sent"] == 1
    deployment.read_to_end()
    assert run(deployment, "evidence dlq waive --why 'too late'") == "0 dead letters waived\n"


def test_outcomes_with_a_wrong_clock_are_repaired_without_dead_letters(apache, tmp_path):
    deployment = Deployment.make(apache.bootstrap, tmp_path, partitions=1, flag=LONG_METRIC)
    deployment.publish([exposure("early", 6), exposure("slow", 6), exposure("today", 300)])
    deployment.publish([outcome("early", 1.5), outcome("slow", 78)])
    deployment.read_to_end("--close-windows")
    assert deployment.letters() == []
    assert run(deployment, "evidence dlq ls") == "no dead letters\n"

    [group] = json.loads(run(deployment, "evidence dlq ls --reason no_exposure --flag=route --json"))
    advice = first_advice(run(deployment, f"evidence dlq show {group['newest']}"))
    assert advice == "evidence dlq replay --reason no_exposure --flag route --shift 5h"
    assert json.loads(run(deployment, f"{advice} --json"))["sent"] == 1
    assert json.loads(run(deployment, f"{advice} --json"))["sent"] == 0
    deployment.read_to_end("--close-windows")

    times = {row["unit_id"]: f"{row['event_time']:%d %H:%M}" for row in deployment.rows("unjoined")}
    assert times == {"early": "07 06:30", "slow": "10 06:00"}
    assert count_orphans(deployment.settings.lake, since=0) == []
    assert deployment.letters() == []
    run(deployment, "evidence verify")


def test_dead_letters_that_were_sent_back_with_their_headers_are_settled_and_not_sent_again(apache, tmp_path):
    deployment = Deployment.make(apache.bootstrap, tmp_path, partitions=1)
    attempts = {
        "corrected": [b"route"],
        "still wrong": [b"typo"],
        "untouched": [],
        "corrected at the second try": [b"typo", b"route"],
        "corrected, then sent unchanged": [b"route", b"typo"],
        "wrong twice": [b"typo", b"rout"],
    }
    units = [*attempts]
    deployment.publish([exposure(unit, 0) for unit in units] + [outcome(unit, 1, flagKey="typo") for unit in units])
    deployment.read_to_end()

    settings = deployment.settings
    letters = read_letters(KafkaReader(settings), settings.topics, DeadLetterFilter())
    kafka_ui = Producer(settings.librdkafka())
    for letter, flags in zip(letters, attempts.values(), strict=True):
        for flag in flags:
            kafka_ui.produce(letter.topic, letter.value.replace(b"typo", flag), letter.key, headers=letter.headers())
    assert not kafka_ui.flush(30)
    deployment.read_to_end()

    assert "by hand" in run(deployment, "evidence dlq replay --set flagKey=route --dry-run")
    assert run(deployment, "evidence dlq history") == "nothing was replayed or dismissed\n"
    assert json.loads(run(deployment, "evidence dlq replay --set flagKey=route --json"))["sent"] == 3
    assert run(deployment, "evidence dlq ls") == "no dead letters\n"
    deployment.read_to_end("--close-windows")
    assert [fact["outcomes"] for fact in deployment.rows("facts")] == [1] * len(units)
