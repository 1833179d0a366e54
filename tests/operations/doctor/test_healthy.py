"""The doctor finds nothing wrong with healthy traffic of any shape."""

import random

import pytest

from tests.support.doctor_traffic import HOUR, MINUTE, NOW, examined, found, healthy, topics_of


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_healthy_traffic_has_no_finding(seed: int) -> None:
    """The traffic differs in size, duration, sample and delay of outcomes by variation."""
    rng = random.Random(seed)  # noqa: S311
    longest = rng.choice((MINUTE, 20 * MINUTE, 3 * HOUR, 20 * HOUR))
    sent = healthy(
        seed,
        units=rng.choice((10, 100, 1_000, 2_000)),
        hours=rng.choice((0.1, 1, 10, 48)),
        answered=rng.choice((0.1, 0.5, 1.0)),
        delay=longest,
        slow="candidate",
    )
    if rng.random() < 0.2:  # a backfill, in no order
        sent = rng.sample(sent, len(sent))
    partitions, newest = rng.choice((1, 2, 12)), rng.choice((10, 100, 1_000_000))
    report = examined(topics_of(sent, partitions, appended=rng.random() < 0.5), newest=newest)
    expected = {"empty_topic", *(["metrics_without_values"] if longest > HOUR else [])}  # latency has a window of 1 h
    assert [finding for finding in report.findings if finding.id not in expected] == []


@pytest.mark.slow
def test_outcomes_published_hours_later_are_not_taken_for_a_wrong_clock() -> None:
    assert found(sent.but(at=sent.at + 5 * HOUR) if sent.kind == "outcome" else sent for sent in healthy()) == []


@pytest.mark.slow
def test_a_backfill_is_not_taken_for_a_wrong_clock() -> None:
    assert found(sent.but(at=NOW - MINUTE + number) for number, sent in enumerate(healthy())) == []


def test_a_few_faulty_records_produce_no_finding() -> None:
    sent = healthy()
    odd = [one.with_body(variation="typo") for one in sent[:4]] + [one.but(key=b"?") for one in sent[4:8]]
    report = examined(topics_of([*odd, *sent[8:]]))
    assert report.findings == []
    assert any("records are accepted by workers" in line and "%" in line for line in report.as_json()["ok"])
