"""The real join gives Ada's events the fates, facts and values that docs/joining.md shows."""

import json
import re
from contextlib import closing
from datetime import datetime
from itertools import product

import pytest
import yaml

from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pages import Terminal, docs, exchanges, rehearse
from tests.support.pipeline.lab import Lab
from tests.support.readout.answer_lake import flag_in_its_test
from unit_metrics.views import connect

PAGE = docs("joining")
TIMELINE = re.findall(r"^\| (\d+ June \S+) \| (\w+) \| `(.+?)` \| `(\w+)`", PAGE, re.MULTILINE)
FIELDS = {"exposure": {"event": "answered", "assignmentUnit": "user"}, "outcome": {"event": "task_done"}}


def parse_time(text):
    return datetime.strptime(f"2026 {text}Z", "%Y %d %B %H:%M%z")


def parse_content(text):
    return yaml.safe_load(f"{{{text}}}")


@pytest.mark.slow
def test_the_timeline_gives_the_fates_and_facts_that_are_shown(tmp_path):
    lab = Lab(contracts=(flag_in_its_test(parse_time("1 June 00:00")),))
    storage = LocalStorage(tmp_path / "lake")
    open_lake(storage, lambda: "lake")
    worker = lab.writer(storage)

    def publish(time, kind, **content):
        event = {"flagKey": "answer", "unitId": "ada", "variation": "v2", "timestamp": parse_time(time).isoformat()}
        lab.publish(f"{kind}s", json.dumps(event | FIELDS[kind] | content).encode())

    def join(timeline):
        for time, kind, content, _ in timeline:
            publish(time, kind, **parse_content(content))
        lab.read_all(worker)
        lab.checkpoint(worker, close=True)

    # Other users keep both variations running, and move the watermark to 11 June before Ada's last event arrives.
    for day, variation in product(range(7, 12), ("v1", "v2")):
        publish(f"{day} June 09:00", "exposure", unitId=f"user_of_{variation}", variation=variation)
    join(TIMELINE[:-1])
    join(TIMELINE[-1:])

    rehearse(Terminal(tmp_path), exchanges("", PAGE))

    with closing(connect(tmp_path / "lake")) as lake:
        joined = lake.sql("SELECT event_id, 'joined' FROM events WHERE unit_id = 'ada'").fetchall()
        unjoined = lake.sql("SELECT event_id, reason FROM unjoined WHERE unit_id = 'ada'").fetchall()
    shown = [(parse_content(content)["eventId"], fate) for _, _, content, fate in TIMELINE]
    assert sorted(joined + unjoined) == sorted(shown)
