"""What a readout says after a ramp inside the A/B test, and after a restart."""

import pytest

from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.readout import readout
from tests.support.readout.observations import BETTER, in_state, with_candidate
from tests.support.readout.releases import COST, MINUTE, Play, metric, split, status

LATER_VISITS = metric("solved", "mean", "each", "increase", "28d", minimumWindow="1h")


def split_text(result):
    return next(proof.text for proof in result.proofs if proof.name == "assignment")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "sentence"),
    [
        (0.1, 0.5, "moved 160 returning users (44%) from control to candidate"),
        (0.5, 0.1, "moved 160 returning users (80%) from candidate to control"),
        (0.5, 0, None),
    ],
    ids=["up", "down", "rollback"],
)
def test_the_readout_counts_the_returning_users_that_a_ramp_has_moved(tmp_path, before, after, sentence):
    play = Play(tmp_path, allocation=split(before), metrics={"solved": LATER_VISITS, "cost": COST})
    for day, share in enumerate([before, after]):
        for user in range(400):
            play.call(
                day + 3 * user * MINUTE, f"user{user}", "candidate" if (user + 1) % 10 < 10 * share else "control"
            )
        if after and not day:
            play.edit(allocation=split(after))
    result = play.read()
    assert status(result, "assignment") == ("not_shown" if sentence else "shown")
    assert (sentence or "split as declared.") in split_text(result)


@pytest.mark.parametrize(("moved", "is_told"), [((4_900, 0), False), ((5_100, 0), True), ((30_000, 29_000), False)])
def test_only_a_sizeable_move_in_one_direction_is_a_ramp_and_it_holds_no_winner_back(moved, is_told):
    result = readout(with_candidate(in_state("ab", BETTER), moved=ControlAndCandidate(*moved)))
    assert ("let the state ab begin" in split_text(result), result.next_step) == (is_told, "expand")


@pytest.mark.slow
def test_a_restarted_test_is_not_paused_for_its_first_attempt(tmp_path):
    play = Play(tmp_path, states=[("canary", 0), ("ab", 2)])
    play.traffic(0, 1, 1_200, gain=-0.55)
    play.traffic(1, 2, 50, split(0))
    play.traffic(2, 4, 600, gain=0.25)
    assert play.read().next_step == "expand"
