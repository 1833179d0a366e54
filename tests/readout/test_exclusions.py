"""A segment that the readout names can be taken out of the test, also for past events."""

import pytest

from contracts.flag_files.exclusions import AttributeValue
from contracts.yaml.lines import read_yaml
from tests.support.readout.releases import Play, said

pytestmark = pytest.mark.slow


def publish(play, since, until, count, harmed):
    """Publish a candidate that is better, except for the fifth of the units with the fields `harmed`."""
    for day, unit, variation in play.units(since, until, count):
        is_harmed = play.rng.random() < 0.2
        rate = 0.6 if variation == "control" else 0.15 if is_harmed else 0.8
        play.call(day, unit, variation, rate, ran=harmed if is_harmed else {"attributes": {"plan": "free"}})


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("harmed", "segment", "line"),
    [
        ({"attributes": {"plan": "big: eu"}}, AttributeValue("plan", "big: eu"), '[staff, {plan: "big: eu"}]'),
        ({}, AttributeValue("plan", None), "[staff, {plan: null}]"),
        ({"attributes": {"plan": "free"}, "segments": ["vip"]}, "vip", "[staff, vip]"),
    ],
    ids=["attribute", "absent attribute", "name"],
)
def test_the_printed_line_lets_the_candidate_go_to_all_others(tmp_path, harmed, segment, line):
    play = Play(tmp_path, exclusions=["staff"], attributes=["plan"])
    publish(play, 0, 5, 1_200, harmed)
    result = play.read()
    assert (result.next_step, result.exclude.segments) == ("exclude_segment", [segment])
    assert f"flag.assignment: exclusions: {line}" in said(result)

    play.edit(**read_yaml(result.exclude.line, "line").content)
    result = play.read()
    assert (result.next_step, result.exclude) == ("expand", None)
    assert f"Segments excluded from the analysis: {segment}." in said(result)


@pytest.mark.nightly
@pytest.mark.parametrize("close", [True, False], ids=["facts", "open events"])
def test_the_views_leave_out_the_same_units_before_and_after_the_edit(tmp_path, close):
    play = Play(tmp_path)
    for day in (0, 1):
        for plan in ("free", "team"):
            play.call(day, f"{plan}{day}", "candidate", ran={"attributes": {"plan": plan}})
        if day == 0:
            play.edit(exclusions=[{"plan": "team"}])
    play.work(close=close)
    for view in ("units_route", "comparison_route"):
        assert play.ask(f"FROM {view} SELECT unit_id ORDER BY 1") == [("free0",), ("free1",)]
    marked = "SELECT unit_id FROM {} WHERE list_contains(flags, 'excluded_unit')"
    assert play.ask(f"{marked.format('facts')} UNION {marked.format('open_units')}") == [("team1",)]


def test_an_exclusion_that_matches_nobody_is_reported_and_not_shown_as_in_effect(tmp_path):
    play = Play(tmp_path, exclusions=["team", {"plan": "Team"}, {"tier": "team"}])
    publish(play, 0, 1, 50, {"attributes": {"plan": "team"}})
    text = said(play.read())
    assert "No exposure is in the excluded segment team" in text
    assert "exclusion plan Team matches no exposure: exposures have free and team." in text
    assert "exclusion tier team matches no exposure: no exposure has that attribute." in text
    assert "does not hold" not in text
