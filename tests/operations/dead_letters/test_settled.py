"""A dead letter is a record that needs a person. Commands and pages agree on which records those are."""

import pytest

from contracts.dead_letters import DeadLetter
from contracts.wire.positions import PositionSet
from operations.dead_letters.decisions import TOO_LATE_FOR_FACTS, replay_headers
from operations.dead_letters.settled import SettledLetters
from readout.dead_letter_result import OrphanCount
from readout.observe.data_quality.dead_letters import DeadLetterCounter
from readout.observe.data_quality.orphans import count_orphans
from sinks.replay_ledger import ReplayLedger
from tests.support.dead_letters.lakes import judge_of, lab_on_disk
from tests.support.pipeline.lab import FLAG, NOON, arrived, contract, exposure, outcome

pytestmark = pytest.mark.nightly


def letters_of(lab):
    return [DeadLetter.from_record(record.key, record.value, record.headers) for record in lab.sent]


def open_reasons(lab):
    lake = str(lab.storage.root)
    settled = SettledLetters(lake)
    listed = sorted(letter.reason for letter in letters_of(lab) if letter not in settled)
    groups = DeadLetterCounter(lake).count(NOON).groups
    assert listed == sorted(group.reason for group in groups for _ in range(group.records))
    return listed


@pytest.mark.slow
def test_a_late_replay_settles_its_records_and_the_outcomes_that_waited(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", exposure("ada", 0).replace(b"control", b"old"), exposure("today", 100))
    lab.publish("outcomes", outcome("ada", 1), outcome("nobody", 1))
    lab.checkpoint(lab.reader(), close=True)
    assert open_reasons(lab) == ["no_exposure", "no_exposure", "unknown_variation"]

    lab.contracts = (contract(FLAG.replace("    candidate:", "    old:")),)
    refused, *waiting = letters_of(lab)
    [decision] = judge_of(lab).decide([refused], PositionSet(), NOON)
    assert (decision.code, decision.problem) == ("send", TOO_LATE_FOR_FACTS)

    ledger = ReplayLedger(lab.storage, "a")
    ledger.begin(PositionSet([refused.position]), {})
    ledger.finish(PositionSet([refused.position]))
    writer = lab.writer()
    writer.read(
        "exposure", [arrived(2, refused.value, headers=replay_headers(refused)), arrived(3, exposure("slow", 0))]
    )
    lab.checkpoint(writer, close=False)
    assert open_reasons(lab) == ["no_exposure"]

    lab.checkpoint(writer, close=True)
    assert open_reasons(lab) == ["late", "no_exposure"]  # those of `slow` and `nobody`
    assert [each.code for each in judge_of(lab).decide(waiting, PositionSet(), NOON)] == ["counted", "unjoined"]


@pytest.mark.slow
def test_an_outcome_that_a_longer_metric_may_count_is_no_dead_letter_but_orphans_are_counted(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.contracts = (contract(FLAG.replace("24h", "7d") + "  factWindow: 1d\n"),)
    lab.publish("exposures", exposure("ada", 0), exposure("today", 300))
    lab.publish("outcomes", outcome("ada", 72), outcome("ada", 240), outcome("nobody", 72))
    lab.publish("outcomes", outcome("nobody", 72).replace(b"done", b"other"))
    lab.checkpoint(lab.reader(), close=True)

    assert [letter.offset for letter in letters_of(lab)] == [3]
    assert open_reasons(lab) == ["no_exposure"]
    assert count_orphans(str(tmp_path), since=0) == [OrphanCount("route", "done", 2)]


def test_dismissed_letters_leave_the_counts_of_a_running_server(tmp_path):
    lab = lab_on_disk(tmp_path)
    lab.publish("exposures", *[b"{"] * 130)
    lab.checkpoint(lab.reader(), close=False)
    counter = DeadLetterCounter(str(tmp_path))
    assert counter.count(NOON).steps[-1].faults == {"not_json": 130}

    ReplayLedger(lab.storage, "a").dismiss(PositionSet(letter.position for letter in letters_of(lab)[1::2]), NOON)
    assert counter.count(NOON).steps[-1].faults == {"not_json": 65}
