"""Plays one release, day by day: traffic, a checkpoint, the readout, and what the owner does about it."""

import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.releases.calls import Values, draw_calls
from benchmarks.releases.owner import Ending, Json, Owner
from benchmarks.releases.plan import Plan, plan_test
from benchmarks.releases.rollout import FLAG_KEY, Rollout
from benchmarks.releases.scenario import LAST_DAY, Scenario, draw_scenario, time_of
from benchmarks.releases.services import Services
from benchmarks.releases.t_tests import t_tests_ship
from benchmarks.releases.worker import LocalWorker, Worker
from contracts.flags import load_contract
from readout.decide.readout import readout
from readout.observe.lake import observe


@dataclass(frozen=True, slots=True)
class Morning:
    """The readout of a day as JSON, and the rollout that was running then."""

    day: int
    rollout: Rollout
    readout: Json


@dataclass(frozen=True, slots=True)
class History:
    """What happened in a release."""

    scenario: Scenario
    plan: Plan
    mornings: Sequence[Morning]
    ending: Ending | None
    """None if the release was still undecided on the last day."""
    t_tests_ship: bool


def prepare(scenario: Scenario, tails: Values | None = None) -> tuple[Plan, Services]:
    """Plan the test on earlier traffic, and return the plan with the services that will run it."""
    earlier_rng, rng = np.random.default_rng(scenario.seed).spawn(2)
    earlier = [draw_calls(scenario, earlier_rng, tails) for _ in range(4)]
    plan = plan_test(scenario, earlier, earlier_rng)
    return plan, Services(scenario, plan, draw_calls(scenario, rng, tails))


def play(
    scenario: Scenario,
    worker: Worker,
    tails: Values | None = None,
    on_morning: Callable[[Morning], None] = lambda _: None,
) -> History:
    """Play a release until the day after its ending, whose readout shows whether the result still stands."""
    plan, services = prepare(scenario, tails)
    owner = Owner(scenario, plan)
    mornings: list[Morning] = []
    text_in_use = None

    def deploy_flag_file(day: int) -> None:
        nonlocal text_in_use
        text = owner.flag_file(day)
        if text != text_in_use:
            worker.use(load_contract(text, f"{FLAG_KEY}.yaml"), day)
            text_in_use = text

    deploy_flag_file(0)
    for day in range(1, LAST_DAY + 1):
        worker.read(services.run(day, owner.rollouts), day)
        deploy_flag_file(day)  # late edits

        result = msgspec.to_builtins(readout(observe(worker.lake, FLAG_KEY, time_of(day))))
        mornings.append(Morning(day, owner.rollouts[-1], result))
        on_morning(mornings[-1])
        if owner.ending:
            break

        owner.follow(day, result)
        deploy_flag_file(day)
    return History(scenario, plan, mornings, owner.ending, t_tests_ship(scenario, *prepare(scenario, tails)))


def play_seed(seed: int, tails: Values | None = None, keep: Path | None = None) -> History:
    """Play the release of a seed without a broker. With `keep`, its lake and readouts stay in `keep`/`seed`."""
    with tempfile.TemporaryDirectory(prefix="release-") as temporary:
        folder = keep / str(seed) if keep else Path(temporary)
        try:
            history = play(draw_scenario(seed), LocalWorker(folder / "lake"), tails)
        except Exception as error:
            error.add_note(f"in the release of seed {seed}")
            raise

    if keep:
        for morning in history.mornings:
            (folder / f"day-{morning.day:02}.json").write_bytes(msgspec.json.encode(morning.readout))
    return history
