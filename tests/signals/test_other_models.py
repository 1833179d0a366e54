"""Fallback rules count answers from another model, unless the names never matched."""

import duckdb
import numpy as np
import pytest

from contracts.flags import load_contract
from signals.rules.kinds import detectors_of
from tests.support.signals.rules import signals_of
from tests.support.signals.traffic import MINUTE, START, contract_with, events
from unit_metrics.lake.kernel_functions import create_kernel_functions

CONTRACT = contract_with("fallbacks: {above: 0.05, window: 15m}")
LISTED = load_contract(CONTRACT.text.replace("support_model_b", "support_model_b\n      models: [o3]"), "flag.yaml")


def calls(contract, before, after, **columns):
    """Return ten minutes of calls; the model changes after five."""
    return events(
        kind="exposure",
        event_time=START + np.arange(200) * MINUTE // 20,
        unit_id=[f"conv_{number}" for number in range(200)],
        variation="candidate",
        model_route=[before] * 100 + [after] * 100,
        fallback_used=False,
        **{"contract_version": contract.version} | columns,
    )


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("contract", "before", "after"),
    [
        (CONTRACT, "support_model_b-2026-01-01", "gpt-4o"),
        (CONTRACT, "support_model_a", "support_model_a"),
        (LISTED, "o3", "gpt-4o"),
        (CONTRACT, "cache", "support_model_a"),
        (LISTED, "support_model_a", "support_model_a"),
    ],
)
def test_an_unreported_fallback_raises_a_signal_whose_query_reproduces_its_counts(contract, before, after):
    exposures = calls(contract, before, after)
    [signal] = signals_of(contract, exposures, 10)
    assert "another model answered" in signal.summary

    with duckdb.connect() as connection:
        connection.execute("CREATE SCHEMA source; USE source")
        create_kernel_functions(connection, [contract])
        as_records = f"""* REPLACE ('{contract.flag_key}' AS flag_key, map_entries("values") AS "values")"""
        connection.from_arrow(exposures).select(f"{as_records}, hash(event_time) AS copy").create_view("records")
        connection.execute("CREATE VIEW bills AS FROM records LIMIT 0")
        [(_, units, share)] = connection.sql(detectors_of(contract)[0].query(signal)).fetchall()
    assert round(units * share) == signal.evidence.numbers["affected"]


@pytest.mark.parametrize(
    ("before", "after", "columns"),
    [
        pytest.param("gpt-4.1", "gpt-4.1", {}, id="names never matched"),
        pytest.param("gpt-4.1", "support_model_b", {}, id="the service was corrected"),
        pytest.param("support_model_b", "gpt-4.1", {"failed": [True] * 100 + [False] * 100}, id="only failures match"),
        pytest.param("support_model_a", "support_model_b", {"contract_version": "old"}, id="the route was changed"),
    ],
)
def test_unfamiliar_model_names_alone_do_not_fire(before, after, columns):
    assert signals_of(CONTRACT, calls(CONTRACT, before, after, **columns), 10) == []


@pytest.mark.parametrize("models", ["[]", "[cache]"])
@pytest.mark.parametrize(("before", "after"), [("support_model_b", "cache"), ("cache", "our-alias")])
def test_a_cache_hit_is_neither_a_fallback_nor_an_answer_of_the_planned_model(models, before, after):
    contract = load_contract(LISTED.text.replace("[o3]", models), "flag.yaml")
    assert signals_of(contract, calls(contract, before, after), 10) == []


def test_an_unfamiliar_name_does_not_fire_while_no_listed_model_has_answered():
    assert signals_of(LISTED, calls(LISTED, "reasoning-deployment", "reasoning-deployment"), 10) == []


@pytest.mark.parametrize(("option", "fired"), [("", []), ("cancelled: true, ", ["failures"])])
def test_cancelled_calls_count_only_where_the_flag_file_says_so(option, fired):
    bound = "above: 0.05, window: 15m"
    contract = contract_with(f"failures: {{failed: true, {option}{bound}}}\nfallbacks: {{{bound}}}")
    exposures = calls(contract, "support_model_b", "support_model_a", cancelled=True)
    assert [signal.rule for signal in signals_of(contract, exposures, 10)] == fired


@pytest.mark.parametrize("contract", [CONTRACT, LISTED])
def test_an_exposure_without_a_route_is_not_a_fallback(contract):
    assert signals_of(contract, calls(contract, "support_model_b", None), 10) == []
