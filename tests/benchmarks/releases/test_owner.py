"""The simulated owner follows readouts, and edits the flag file early, late or never."""

from collections.abc import Mapping

import pytest

from benchmarks.releases.owner import Owner
from benchmarks.releases.plan import Plan
from benchmarks.releases.scenario import FeedFault, Scenario, microseconds_of
from contracts.flags import Contract, load_contract
from tests.support.readout.simulated_releases import scenario

PLAN = Plan(dict.fromkeys(("solved", "cost", "latency", "retries"), 0.1), gain=0.1)
HARMS = [{"kind": "segment", "value": "enterprise"}, {"kind": "recent", "value": None}]


def advised(release: Scenario, steps: Mapping[int, str], days: int) -> Owner:
    """Return an owner who has read these steps by day, and `continue` on the other days."""
    owner = Owner(release, PLAN)
    for day in range(1, days + 1):
        owner.follow(day, {"next_step": steps.get(day, "continue"), "harms": HARMS})
    return owner


def stages(owner: Owner) -> list[tuple[float, str, float]]:
    return [(rollout.since, rollout.state, rollout.share) for rollout in owner.rollouts]


def file_of(owner: Owner, day: int) -> Contract:
    return load_contract(owner.flag_file(day), "flag.yaml")


def test_the_owner_makes_the_candidate_the_default_after_good_readouts() -> None:
    steps = {1: "start_canary", 2: "start_test", 6: "expand", 7: "expand", 8: "make_default"}
    owner = advised(scenario(first_share=0.2), steps, 8)
    assert owner.ending == "default"
    assert stages(owner) == [
        (0, "internal", 1),
        (1, "canary", 0.1),
        (2, "ab", 0.2),
        (4, "ab", 0.5),
        (6, "ab", 0.8),
        (7, "decision", 0.8),
        (8, "cleanup", 1),
    ]


def test_without_recommendations_the_owner_follows_the_planned_dates() -> None:
    owner = advised(scenario(), {}, 12)
    assert stages(owner) == [(0, "internal", 1), (2, "canary", 0.1), (3, "ab", 0.5), (10, "decision", 0.5)]


def test_the_owner_stops_candidate_traffic_for_one_day_after_an_incident() -> None:
    assert stages(advised(scenario(incident_day=5), {}, 7))[-2:] == [(5, "ab", 0), (6, "ab", 0.5)]


@pytest.mark.parametrize("steps", [{7: "roll_back"}, dict.fromkeys(range(4, 8), "pause")], ids=["told", "gives up"])
def test_a_rollback_ends_the_release(steps: Mapping[int, str]) -> None:
    owner = advised(scenario(), steps, 7)
    assert owner.ending == "rolled_back"
    assert file_of(owner, 7).experiment.allocation == {"control": 1, "candidate": 0}


def test_a_harmed_segment_is_excluded() -> None:
    owner = advised(scenario(), {5: "exclude_segment"}, 5)
    assert owner.rollouts[-1].excluded == ("enterprise",)
    assert "enterprise" in owner.flag_file(5)


def test_an_outage_that_paused_the_release_is_declared_once_it_is_over() -> None:
    owner = advised(scenario(feed_fault=FeedFault("outage", 4.5, 5.5)), {5: "pause", 6: "pause"}, 6)
    assert [file_of(owner, 6).state_at(microseconds_of(day)) for day in (4, 5, 6)] == ["ab", "offline", "ab"]


@pytest.mark.parametrize(
    ("editing", "in_service", "in_file"), [("on_time", 3, 3), ("early", 3.25, 3), ("late", 3, 4), ("very_late", 3, 5)]
)
def test_the_owner_may_edit_the_flag_file_before_or_after_changing_the_flag_service(
    editing: str, in_service: float, in_file: int
) -> None:
    owner = advised(scenario(editing=editing), {}, 5)
    assert stages(owner)[-1] == (in_service, "ab", 0.5)
    assert file_of(owner, in_file - 1).state_at(microseconds_of(3)) != "ab"
    assert file_of(owner, in_file).state_at(microseconds_of(3)) == "ab"


def test_an_owner_who_never_edits_the_allocation_leaves_it_at_half() -> None:
    owner = advised(scenario(editing="never"), {5: "expand"}, 5)
    assert owner.rollouts[-1].share == 0.8
    assert file_of(owner, 5).experiment.allocation == {"control": 0.5, "candidate": 0.5}
