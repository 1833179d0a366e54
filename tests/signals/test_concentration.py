"""An incident's page says where it is, and nothing where chance would explain it."""

import json

import numpy as np
import pytest

from benchmarks.error_rates.incident_places import EVERYWHERE, IN_EU, REGION, count_answers
from contracts.durations import SECOND
from contracts.times import parse_time
from readout.show.incident_words import describe_place
from signals.backtest import latest_contract
from signals.concentration import locate_incident
from signals.incidents import incidents_of
from signals.statistics.concentration import Trait, find_concentration
from tests.support.pipeline.lab import Lab, exposure
from tests.support.readout.lakes import joined
from tests.support.signals.example import SIGNAL


@pytest.mark.slow_variations
@pytest.mark.parametrize("name", EVERYWHERE)
def test_harm_that_is_everywhere_has_no_place(name):
    assert count_answers(EVERYWHERE[name], 5) == {"nothing": 5}


def test_harm_in_one_region_is_found_among_many_attributes():
    assert count_answers(IN_EU["20% against 1%, 600 requests, 50 attributes"], 5) == {"eu": 5}


def concentration(*groups):
    """Return the finding for groups of 10,000 mixed requests, each with its traits and its number of failures."""
    rows = [(traits, number < failures) for traits, failures in groups for number in range(10_000)]
    order = np.random.default_rng(1).permutation(len(rows))
    failed = np.array([is_failed for _, is_failed in rows])
    return find_concentration(order, order, failed, [traits for traits, _ in rows])


@pytest.mark.parametrize(
    ("failures", "is_found"),
    [((1_010, 500), True), ((990, 500), False), ((1_010, 500, 500), True), ((1_010, 400, 400, 400), False)],
)
def test_a_place_has_half_of_the_harm_and_twice_the_risk(failures, is_found):
    found = concentration(*(({REGION: str(number)}, count) for number, count in enumerate(failures)))
    assert (found is not None) == is_found


def test_an_attribute_that_only_failures_have_is_no_place():
    assert concentration(({Trait("attribute", "error"): "429"}, 10_000), ({}, 0)) is None


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "harm", "place", "sentence"),
    [
        ("failures", {"failed": True}, {"attributes": {"region": "eu"}}, "failures have region eu"),
        ("failures", {"failed": True}, {"promptVersion": "p9"}, "failures have promptVersion p9"),
        ("gross_harm", {"failed": True}, {"settings": {"tier": "flex"}}, "unusable answers have the setting tier flex"),
        ("fallbacks", {"fallbackUsed": True}, {"attributes": {"region": "eu"}}, "fallbacks have region eu"),
        ("fallbacks", {"fallbackUsed": True}, {"promptVersion": "p9"}, None),
        ("comparison", {"failed": True}, {"attributes": {"region": "eu"}}, None),
    ],
)
def test_the_place_comes_from_the_exposures_in_the_lake(tmp_path, kind, harm, place, sentence):
    lab = Lab()
    for number in range(200):
        fields = place | (harm if number % 8 else {}) if number % 4 == 0 else {}
        lab.publish("exposures", exposure(f"u{number}", 0, "candidate", **fields), exposure(f"c{number}", 0, **place))
    lake = joined(tmp_path, lab)

    began = parse_time(json.loads(exposure("u", 0))["timestamp"])
    signal = SIGNAL.model_copy(update={"kind": kind, "time": began + SECOND}).with_evidence(since=began)
    where = locate_incident(lake, latest_contract(lake, "route"), incidents_of([signal])[0])
    expected = sentence and f"100% of the {sentence}, which has 25% of the requests."
    assert (where and "".join(describe_place(where))) == expected
