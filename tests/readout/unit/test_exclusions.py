"""`evidence unit` names the exclusion that keeps a unit out of the readout."""

import json

import msgspec
import pytest

from contracts.durations import DAY
from contracts.times import to_microseconds
from readout.show.web.unit import unit_page
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure
from tests.support.readout.lakes import joined
from tests.support.readout.releases import Play, at
from tests.support.readout.units import read_unit_path

pytestmark = pytest.mark.slow

ASSIGNMENT = "{unit: user, eligibleSegment: paid, exclusions: [staff, bots, {plan: [team, <b>]}, {plan: null}]}"
FREE = {"plan": "free"}


def why(play, unit):
    [under] = read_unit_path(play.root, unit).flags
    return under.why


@pytest.mark.nightly
@pytest.mark.parametrize("is_closed", [True, False], ids=["facts", "open events"])
def test_only_the_exclusions_that_apply_are_named(tmp_path, is_closed):
    lab = Lab(contracts=(contract(FLAG.replace("\nexperiment:", f"\n  assignment: {ASSIGNMENT}\nexperiment:")),))
    units = {
        "staff": (["paid", "staff"], FREE, "it is in the excluded segment staff"),
        "no plan": ([], {}, "it is in the excluded segment plan=(none)"),
        "trial": (["trial"], FREE, "it is not in the eligible segment paid"),
        "all": (
            ["bots"],
            {"plan": "<b>"},
            "it is in the excluded segments bots and plan=<b>, and not in the eligible segment paid",
        ),
    }
    for unit, (segments, attributes, _) in units.items():
        lab.publish("exposures", exposure(unit, 1, segments=segments, attributes=attributes))
    lake = joined(tmp_path, lab, everything=is_closed)

    paths = {unit: read_unit_path(lake, unit) for unit in units}
    assert [path.flags[0].why for path in paths.values()] == [text for *_, text in units.values()]
    [under] = json.loads(msgspec.json.encode(paths["all"]))["flags"]
    assert (under["exclusions"], under["missing_segment"]) == (["bots", {"attribute": "plan", "value": "<b>"}], "paid")
    assert "segments bots and plan=&lt;b&gt;," in unit_page(paths["all"])


def test_the_newest_flag_file_and_the_exposure_in_the_compared_phase_decide(tmp_path):
    play = Play(tmp_path, exclusions=["lifted"], states=[("canary", 0), ("ab", 1), ("decision", 3)])
    play.call(0.5, "early", "control", ran={"segments": ["lifted"]})
    play.call(1.5, "ada", "control", ran={"segments": ["added"]})
    play.call(2, "other", "candidate")
    play.edit(exclusions=["added"])
    play.call(4, "ada", "control")
    play.work()
    assert why(play, "ada") == "it is in the excluded segment added"
    assert why(play, "early") == "it was exposed in the state canary, while the readout compares the state ab"


@pytest.mark.nightly
def test_after_retention_only_an_attribute_can_be_named(tmp_path):
    play = Play(tmp_path, exclusions=["staff", {"plan": "team"}])
    play.call(0, "ada", "control", ran={"attributes": {"plan": "team"}})
    play.call(0, "bob", "control", ran={"segments": ["staff"]})
    play.call(9, "other", "candidate")
    play.work()
    keep = RetentionPolicy(events=3 * DAY)
    enforcer = RetentionEnforcer(play.storage, keep, clock=lambda: to_microseconds(at(9)), new_id=lambda: "ab")
    enforcer.expire(recover_partition(play.storage, 0))
    assert why(play, "ada") == "it is in the excluded segment plan=team"
    assert why(play, "bob").endswith("; the lake no longer has its segments")
