"""Compares a lake with the expected facts and fates of its load, and runs `evidence verify`."""

from collections import Counter
from typing import Any, Final

from sinks.committing.archives import table_files
from sinks.storage import open_storage
from tests.support.chaos.load import ITEMS, Expected, Fact, with_items
from tests.support.deployment.deployment import Deployment, Place

COPIES: Final = ("late", "duplicate", "rerouted")  # how often a copy is sent depends on which workers died
AUDIT_S: Final = 300.0  # the load runs as long as the scenario, so a busy machine also has more records to audit


def judge(deployment: Deployment, expected: Expected) -> None:
    """Raise AssertionError unless every record has exactly one fate and every fact is as expected.

    The deployment must have been read to its end, all windows closed.
    """
    _every_record_has_one_fate(deployment)
    came_late = {row["unit_id"] for row in deployment.rows("unjoined") if row["reason"] == "late"}
    misplaced = expected.without.keys() | expected.items
    assert came_late <= misplaced, f"late: {sorted(came_late - misplaced)[:5]}"
    joined = {row["unit_id"] for row in deployment.rows("events") if row["kind"] == "outcome"}
    lacking = expected.without.keys() - joined  # all copies of their outcomes were late
    assert lacking <= came_late
    items = _joined_items(deployment, expected)
    facts = (with_items(fact, items[fact.unit]) if fact.unit in items else fact for fact in expected.facts)
    wanted = Counter(expected.without[fact.unit] if fact.unit in lacking else fact for fact in facts)
    found = Counter(fact_in(row) for row in deployment.rows("facts"))
    assert found == wanted, f"extra: {sorted(found - wanted)[:5]}; missing: {sorted(wanted - found)[:5]}"
    fates = Counter(expected.fates)
    fates["joined"] -= len(lacking) + sum(ITEMS - count for count in items.values())
    found_fates = deployment.fates()
    assert _without_copies(found_fates) == _without_copies(fates)
    assert found_fates["rerouted"] == fates["rerouted"]
    assert found_fates["duplicate"] >= fates["duplicate"]
    _dead_letters_were_sent(deployment)
    _tables_are_what_manifests_name(deployment)
    audit = deployment.evidence("verify", timeout_s=AUDIT_S)
    assert audit.returncode == 0, audit.stdout + audit.stderr


def _joined_items(deployment: Deployment, expected: Expected) -> dict[str, int]:
    """Return how many of each unit's equal outcomes have joined. Assert that each has one key, also if it was late."""
    keys = {table: {unit: set() for unit in expected.items} for table in ("events", "unjoined")}
    for table, by_unit in keys.items():
        for row in deployment.rows(table):
            if row["unit_id"] in by_unit and row["kind"] == "outcome":
                by_unit[row["unit_id"]].add(row["checksum"])
    wrong = [unit for unit in expected.items if len(keys["events"][unit] | keys["unjoined"][unit]) != ITEMS]
    assert not wrong, f"equal outcomes were merged, or copies told apart: {sorted(wrong)[:5]}"
    return {unit: len(checksums) for unit, checksums in keys["events"].items()}


def _every_record_has_one_fate(deployment: Deployment) -> None:
    found, sent = Counter(deployment.places_with_fate()), Counter(deployment.places())
    assert found == sent, f"lost: {sorted(sent - found)[:5]}; doubled: {sorted(found - sent)[:5]}"


def _without_copies(fates: Counter[str]) -> dict[str, int]:
    return {fate: count for fate, count in fates.items() if count and fate not in COPIES}


def fact_in(row: dict[str, Any]) -> Fact:
    """Return what is compared of a row of facts."""
    return Fact(
        unit=row["unit_id"],
        variation=row["variation"],
        window_start=round(row["window_start"].timestamp() * 1_000) * 1_000,
        exposures=row["exposures"],
        outcomes=row["outcomes"],
        guardrails=row["guardrails"],
        metrics=tuple(sorted(dict(row["metrics"]).items())),
        flags=tuple(row["flags"]),
    )


def _dead_letters_were_sent(deployment: Deployment) -> None:
    """Assert that each dead letter in the lake's tables was sent; closes that crashed may have sent others."""
    wanted = {
        (_place(row), row["reason"])
        for table in ("refused", "unjoined")
        for row in deployment.rows(table)
        if row["reason"] not in {"rerouted", "duplicate", "outside_window"}
    }
    sent = {(letter.origin, letter.reason) for letter in deployment.letters()}
    assert wanted <= sent, f"never sent: {sorted(wanted - sent)[:5]}"
    assert {reason for _, reason in sent - wanted} <= {"late", "no_exposure"}


def _place(row: dict[str, Any]) -> Place:
    return Place(row["topic"], row["partition"], row["offset"])


def _tables_are_what_manifests_name(deployment: Deployment) -> None:
    storage = open_storage(deployment.settings.lake)
    manifests = deployment.manifests().values()
    named = Counter(file.name for manifest in manifests for file in table_files(storage, manifest))
    assert named == Counter(storage.list("tables"))
    assert storage.list("staging") == []
    live = {name for manifest in manifests for name in manifest.state_file_names()}
    kept = live | {file.name for manifest in manifests for file in manifest.retired}
    assert live <= set(storage.list("segments")) <= kept
