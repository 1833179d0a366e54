"""Past releases keep their figures, and their retired variations can leave the flag file."""

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cli.release import reports
from contracts.errors import UnknownExperiment
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from contracts.releases.summaries import summarize_releases
from readout.decide.release.retired import describe_removable
from readout.format import interval
from readout.observe.release.step_readouts import keep_readout, read_kept_readout
from readout.result import TraceRow
from readout.show import evidence_words
from responder.release.approvals import new_step
from sinks.committing.contract_store import ContractStore
from tests.support.readout.releases import Play, at, row


def planned(number, records=()):
    """Return the flag of the release that tests v<number> against the variation before it."""
    names = [f"v{earlier}" for earlier in range(1, number + 1)]
    flag = {"key": "route", "type": "string", "variations": {name: name for name in names}, "retired": names[:-2]}
    experiment = {
        "key": f"test{number}",
        "control": names[-2],
        "allocation": dict.fromkeys(names[-2:], 0.5),
        "release": {"canary": "5%"},
    }
    return PlannedFlag(load_contract(json.dumps({"flag": flag, "experiment": experiment}), "route.yaml"), records)


def expansion(number, day):
    return replace(new_step(planned(number), "expand", Split(1), at(day), by="ada"), number=number, status="verified")


def test_many_releases_get_a_line_each_and_one_can_be_shown_in_full(tmp_path, monkeypatch, capsys):
    play = Play(tmp_path, key="test6")
    log = ContractStore(play.storage).steps
    for number in range(2, 7):
        assert log.append(expansion(number, number), log.read("route"))
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path))

    reports.history("route")
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[1] == "test2 2026-06-10 v2 (v2) released"
    assert [line.split()[0] for line in lines if "against" in line] == ["test4", "test5", "test6"]

    reports.history("route", experiment="test2")
    assert capsys.readouterr().out.startswith("test2  v2 (v2) against v1 (v1): v2 was released.")
    with pytest.raises(UnknownExperiment):
        reports.history("route", experiment="test9")


def test_a_retired_variation_can_go_when_nobody_gets_it_and_its_windows_have_ended():
    flag = planned(4, (expansion(2, 0), expansion(3, 100), expansion(4, 200)))
    later = at(200) + timedelta(microseconds=flag.file.window.maximum + 1)
    assert "delete v1 from" in next(describe_removable(flag, [], at(200)))
    assert "delete v1 and v2 from" in next(describe_removable(flag, [], later))
    assert not [*describe_removable(flag, ["v1", "v2"], later)]
    assert "delete all retired variations except v2 from" in next(describe_removable(planned(6), ["v2"], later))


@pytest.mark.slow
def test_the_history_has_the_figures_of_a_release_but_no_ids(tmp_path, monkeypatch, capsys):
    play = Play(tmp_path, key="test3")
    play.traffic(0, 3, 400, gain=0.2)
    notes = ["The candidate's cost depends on the unit 'secret'."]
    result = replace(play.read(), notes=notes, traces=[TraceRow("cost", "candidate", "secret", 1)])
    earlier, step = expansion(2, -7), expansion(3, 3)
    log = ContractStore(play.storage).steps
    assert log.append(earlier, ())
    assert log.append(step, (earlier,))
    keep_readout(play.storage, step, result)
    assert "secret" not in repr(read_kept_readout(play.storage, step))

    play.storage.delete(*play.storage.list("tables", "segments"))
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path))
    reports.history("route")
    without_readout, _, with_readout = capsys.readouterr().out.partition("test3")
    assert "No step of this release has kept a readout" in without_readout
    assert interval(row(result)) in with_readout

    release = replace(summarize_releases([step], None)[0], candidate="candidate")
    overview = evidence_words.overview([release, release], [None, result])
    assert overview.metrics == ["Solved", "Cost"]
    assert [len(line.changes) for line in overview.lines] == [0, 2]
    assert overview.lines[1].changes[0].interval == interval(row(result))
