"""From three topics to facts in Parquet: every record has the expected fate, in one run or in several."""

import random
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest

from contracts.dead_letters import REASONS
from contracts.flags import load_contract
from operations.demo.demo import EXAMPLE, contract_for
from operations.demo.planted import generate_traffic
from tests.support.deployment.deployment import Deployment, exposure, outcome

EVENTS, PARTITIONS = 2_000, 3


def test_every_record_gets_its_expected_fate(bootstrap: str, deploy: Callable[..., Deployment]) -> None:
    """Two workers, one after the other, read generated traffic whose facts and fates are known."""
    now = time.time_ns() // 1_000_000 * 1_000
    text = contract_for(EXAMPLE.read_text(), datetime.fromtimestamp(now // 1_000_000, UTC).date())
    contract = load_contract(text, "route.yaml")
    traffic = generate_traffic(random.Random(3), now, contract, events=EVENTS, partitions=PARTITIONS)  # noqa: S311
    planted = traffic.planted
    deployed = deploy(bootstrap, flag=text, partitions=PARTITIONS)

    deployed.publish(traffic.first)
    deployed.read_to_end()
    deployed.publish(traffic.second)
    deployed.with_new_group().read_to_end("--close-windows")

    assert deployed.places_with_fate() == deployed.places()
    assert len(deployed.places()) == planted.records.total()
    reasons = Counter[str]()
    for (fate, name), count in planted.records.items():
        reasons[fate if fate in {"joined", "by_unit"} else name] += count
    assert deployed.fates() == reasons
    facts = deployed.rows("facts")
    assert Counter((fact["variation"], mark) for fact in facts for mark in ("facts", *fact["flags"])) == planted.facts
    letters = {reason: reasons[reason] for reason in REASONS if reasons[reason]}
    assert Counter(letter.reason for letter in deployed.letters()) == letters


@pytest.mark.nightly
def test_a_restart_in_the_middle_changes_no_fact(deployment: Deployment) -> None:
    """The next worker joins new outcomes with exposures from windows that were open when the first one ended."""
    units = [f"u{number}" for number in range(40)]
    deployment.publish(exposure(unit, hour / 4) for hour, unit in enumerate(units))
    deployment.read_to_end()
    deployment.publish(outcome(unit, hour / 4 + 1) for hour, unit in enumerate(units))
    deployment.with_new_group().read_to_end("--close-windows")

    at_once = deployment.with_new_lake()
    at_once.read_to_end("--close-windows")
    assert joined(deployment) == joined(at_once)
    assert [fact["outcomes"] for fact in deployment.facts()] == [1] * len(units)
    assert deployment.places_with_fate() == at_once.places_with_fate() == deployment.places()


def joined(deployment: Deployment) -> list[dict[str, Any]]:
    """Return the facts without the checkpoint that published them, which depends on when workers ran."""
    return [{name: value for name, value in fact.items() if name != "checkpoint"} for fact in deployment.facts()]
