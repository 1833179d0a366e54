"""The tables have no attribute that its flag does not keep, and a row for each gap."""

import pytest

from contracts.times import to_microseconds
from sinks.committing.manifest import Gap
from tests.support.exported_tables import Exported
from tests.support.lake.auditing import replace_manifest
from tests.support.readout.releases import SOLVED, Play, at

pytestmark = pytest.mark.slow

CONTEXT = {"plan": "pro", "email": "ada@example.com"}
NAMES = "SELECT DISTINCT unnest(map_keys(attributes)) FROM {} ORDER BY ALL"


def export(tmp_path, **fields):
    """Export a closed window, an open one, a late event, and an event without a flag."""
    play = Play(tmp_path / "lake", **fields)
    play.expose(0.1, "ada", "control", attributes=CONTEXT)
    play.call(2.1, "bob", "candidate", ran={"attributes": CONTEXT}, attributes=CONTEXT, channel="chat")
    play.work()
    play.send("outcomes", 0.11, "ada", "control", event="done", solved=True, attributes=CONTEXT)
    play.send("outcomes", 1.1, "ada", None, event="refund", attributes=CONTEXT)
    play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()
    return exported


def names(exported):
    return {
        table: [name for (name,) in exported.ask(NAMES.format(table))]
        for table in ("events_once", "requests", "model_calls", "facts")
    }


@pytest.mark.nightly
def test_a_list_keeps_other_attributes_out_but_not_the_texts_that_metrics_read(tmp_path):
    metrics = {"solved": SOLVED | {"where": {"channel": "chat"}}}
    exported = export(tmp_path, attributes=["plan"], metrics=metrics, guardrailMetrics=[])
    assert names(exported) == {
        "events_once": ["channel", "plan"],
        "requests": ["plan"],
        "model_calls": ["plan"],
        "facts": ["plan"],
    }
    assert exported.files_with(CONTEXT["email"]) == []


@pytest.mark.nightly
def test_without_a_list_all_attributes_stay_until_one_is_added(tmp_path):
    exported = export(tmp_path)
    assert [*names(exported).values()] == [["email", "plan"]] * 4

    exported.play.edit(attributes=["plan"], close=False)
    exported.run()
    assert [*names(exported).values()] == [["plan"]] * 4
    assert exported.files_with(CONTEXT["email"]) == []


@pytest.mark.nightly
def test_a_gap_is_a_row_with_its_times_and_records(tmp_path):
    exported = export(tmp_path)
    play = exported.play
    since, until = to_microseconds(at(0.5)), to_microseconds(at(0.75))
    place = {"generation": 1, "topic": "outcomes", "partition": 0, "kind": "outcome", "recorded_at": until}
    gaps = (
        Gap(**place, reason="expired", records=300, since=since, until=until),
        Gap(**place, reason="topic_replaced"),
    )
    replace_manifest(play.storage, play.lab.writer(play.storage).base.model_copy(update={"gaps": gaps}))
    exported.run()

    times = "epoch_us(event_time), epoch_us(last_event_time), epoch_us(record_time)"
    rows = exported.ask(f"SELECT records, {times} FROM record_problems WHERE problem = 'gap' ORDER BY records")  # noqa: S608
    assert rows == [(300, since, until, None), (None, None, None, until)]
    assert exported.anew().run() == []
