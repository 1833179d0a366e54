"""Each planted fault produces its own finding, and no other finding."""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import pytest

from contracts.durations import DAY
from contracts.errors import KafkaError
from contracts.flags import load_contract
from contracts.records import Record
from operations.doctor.findings import EXPLANATIONS
from runtime.kafka.topic_reader import OffsetSpan
from tests.support.doctor_faults import FAULTS, lost, no_false, renamed, to, without_flag
from tests.support.doctor_traffic import (
    BEGIN,
    CONTRACT,
    HOUR,
    MINUTE,
    Fault,
    Sent,
    examined,
    found,
    healthy,
    late,
    placed_by_murmur2,
    topics_of,
)
from tests.support.kafka.memory_reader import MemoryReader


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_each_fault_produces_only_its_own_finding(name: str) -> None:
    expected, fault = FAULTS[name]
    assert found(fault(sent) for sent in healthy()) == [expected]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["exposures of one variation are lost", "failed calls publish no outcomes", "one variation loses units"],
)
def test_variations_are_compared_although_the_sample_is_only_the_end_of_the_topics(name: str) -> None:
    expected, fault = FAULTS[name]
    assert found((fault(sent) for sent in healthy(units=3_000, hours=10.0)), newest=150) == [expected]


def details(fault: Fault) -> str:
    """Return the full text of the only finding."""
    [finding] = examined(topics_of(fault(sent) for sent in healthy())).findings
    return "\n".join([finding.seen, *(detail.seen for detail in finding.details)])


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        pytest.param("CRC32 places the keys", "placed by CRC32, the default of librdkafka", id="librdkafka"),
        pytest.param("FNV-1a places the keys of outcomes", "placed by FNV-1a, the default of Sarama", id="Sarama"),
        pytest.param("keys are placed at random", "placed by no known partitioner", id="random"),
        pytest.param("outcomes have the local time of Berlin", "2 hours ahead: local time of UTC+2", id="Berlin"),
        pytest.param("exposures have the local time of Mumbai", "5.5 hours ahead: local time of UTC+5:30", id="Mumbai"),
        pytest.param("a clock is seven minutes ahead", "are 7 minutes ahead", id="skew"),
        pytest.param("a clock is 33 minutes ahead", "are 33 minutes ahead", id="more than 24 minutes"),
        pytest.param("records are sent in microseconds", "time of the Kafka record is in microseconds", id="µs"),
        pytest.param("a required field is null", "schema_violation, event: Input should be", id="field"),
        pytest.param("one variation publishes no outcomes", "candidate: all ", id="variation"),
        pytest.param("outcomes have another unit ID", "such as user-conv_1_", id="unit ID"),
        pytest.param("a prompt was changed", "promptVersion v4 in place of support_v3", id="route"),
        pytest.param("a guardrail has another name", "named unsafe_answer, but 105 are named unsafeAnswer", id="rule"),
    ],
)
def test_a_finding_names_the_cause(fault: str, seen: str) -> None:
    assert seen in details(FAULTS[fault][1])


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        pytest.param(
            renamed("resolvedWithoutEscalation", "Resolved"),
            "resolved: all 784 support_conversation_outcome have Resolved in place of resolvedWithoutEscalation",
            id="another name",
        ),
        pytest.param(
            to("outcome", lambda s: s.with_body(event="outcome")), "but 784 are named outcome", id="another event"
        ),
        pytest.param(
            to("outcome", lambda s: s.with_body(estimatedCost=...), "candidate"),
            "cost: the variations differ in how many units have estimatedCost: candidate none of 365, control all 419",
            id="one variation",
        ),
        pytest.param(
            to("outcome", lambda s: s.with_body(latencyMs="fast")),
            "latency: latencyMs is not a number or boolean, so not a metric in all 784 outcomes",
            id="words",
        ),
        pytest.param(
            to("outcome", lambda s: s.with_body(humanCorrection=-1 if s.body["humanCorrection"] else 1)),
            "humanCorrection is -1 in 83 of 784 (11%) outcomes, and a proportion needs true or false",
            id="minus one",
        ),
        pytest.param(
            to("outcome", lambda s: late(3 * HOUR)(s).but(at=s.at + 3 * HOUR)),
            "latency: all 784 outcomes with latencyMs came after its window had ended",
            id="after the window",
        ),
        pytest.param(
            to("outcome", no_false),
            "the service seems to leave out false",
            id="false is left out",
        ),
    ],
)
def test_a_metric_that_lacks_values_is_reported(fault: Fault, seen: str) -> None:
    assert seen in details(fault)


@pytest.mark.parametrize("count", [1, 2, 4])
def test_a_small_sample_fails_if_all_records_are_refused(count: int) -> None:
    sent = [one.with_body(flagKey=..., flag="route") for one in healthy()[:count]]
    assert "refused_records" in found(sent)


@pytest.mark.slow
def test_a_rule_that_never_has_enough_units_is_reported() -> None:
    rule = CONTRACT.text.replace("{above: 0.05, window: 15m}", "{above: 0.05, window: 15m, minimumUnits: 200}")
    contracts = [load_contract(rule, "route.yaml")]
    [finding] = examined(topics_of(healthy(hours=30.0)), contracts).findings
    assert finding.id == "unfit_rules"
    assert "fallback_guardrail needs 200 units of candidate in 4 hours" in finding.details[0].seen
    assert found(healthy(hours=3.0), contracts=contracts) == [], "the rule looks back beyond its window"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "seen"),
    [
        ("{metric: latency, above: 800, window: 15m}", "already fires for control: latency was above 800 for 9"),
        ("{metric: cost, above: 0.001, window: 15m}", "already fires for control: cost was 0.01"),
        ("{metric: resolved, below: 0.9, window: 15m}", "already fires for control: resolved was 67.1% for 383"),
        ("{for: 10m}", "needs 20 units in 10 minutes, and there were 5 at most. Give it `for: 2h`."),
        ("{attribute: plan, segments: [vip], metric: resolved, worseBy: 0.1}", "no unit has the plan vip"),
    ],
)
def test_a_rule_that_does_not_fit_the_traffic_is_reported(rule: str, seen: str) -> None:
    flag = CONTRACT.text.replace("  rollbackWhen:\n", f"  rollbackWhen:\n    odd: {rule}\n")
    [finding] = examined(topics_of(healthy()), [load_contract(flag, "route.yaml")]).findings
    detail, *others = finding.details
    assert seen in detail.seen
    assert ["odd needs" in other.seen for other in others] == [True] * ("cost" in rule)  # a mean needs more units


@pytest.mark.slow
def test_records_from_the_future_show_a_wrong_clock() -> None:
    sent = healthy(hours=1.0)
    assert found(sent, now=sent[-100].at - 7 * MINUTE) == ["clock_skew"]


@pytest.mark.slow
def test_partitions_that_were_added_are_not_blamed_on_a_partitioner() -> None:
    assert "murmur2 over 8 partitions" in details(lambda sent: sent.but(place=lambda key, _: placed_by_murmur2(key, 8)))


def test_every_refusal_has_an_example_record() -> None:
    topics = topics_of(FAULTS["a required field is null"][1](sent) for sent in healthy())
    [finding] = examined(topics).findings
    for detail in finding.details:
        topic, partition, offset = str(detail.example).split("/")
        assert b'"event":null' in (topics.logs[topic][int(partition)][int(offset)].value or b"")


def test_unequal_partition_counts_are_reported() -> None:
    report = examined(topics_of(healthy(units=50), (12, 12, 6)))
    assert [finding.id for finding in report.findings] == ["unequal_partitions"]


def test_an_empty_topic_is_reported() -> None:
    assert found(sent for sent in healthy() if sent.kind != "outcome") == ["empty_topic"]
    assert found(sent for sent in healthy(units=50) if sent.kind != "guardrail") == []


def test_a_missing_topic_is_reported() -> None:
    topics = topics_of(healthy(units=50))
    del topics.logs["outcomes"]
    assert [finding.id for finding in examined(topics).findings] == ["missing_topic"]


def test_an_unreadable_topic_is_reported() -> None:
    class Locked(MemoryReader):
        """Refuses to read the exposures."""

        def read(self, spans: Mapping[tuple[str, int], OffsetSpan]) -> Iterator[tuple[str, int, Sequence[Record]]]:
            if any(topic == "exposures" for topic, _ in spans):
                raise KafkaError("not authorized")
            return super().read(spans)

    report = examined(Locked(topics_of(healthy(units=50)).logs))
    assert [finding.seen for finding in report.findings] == ["exposures: not authorized."]


def test_simultaneous_faults_are_all_found() -> None:
    names = ("CRC32 places the keys", "a required field is null", "one variation falls back")

    def planted(sent: Sent) -> Sent | None:
        for name in names:
            sent = FAULTS[name][1](sent) or sent
        return sent

    assert found(map(planted, healthy())) == [FAULTS[name][0] for name in names]


@pytest.mark.slow
def test_outcomes_without_a_flag_produce_no_finding() -> None:
    """Metrics read them, and many of their units may never have been exposed."""
    sent = [without_flag(each) if each.kind == "outcome" else each for each in healthy()]
    others = [each.with_body(unitId=f"ticket{each.at}") for each in sent if each.kind == "outcome"]
    assert found([*sent, *others]) == []


@pytest.mark.slow
def test_events_with_customer_ids_produce_no_finding_if_a_metric_joins_by_customer() -> None:
    metric = "refunds: {event: refund, kind: mean, aggregate: count, window: 1h, goal: decrease, unit: plan}"
    contract = load_contract(CONTRACT.text.replace("  metrics:\n", f"  metrics:\n    {metric}\n", 1), "route.yaml")
    sent = healthy()
    refund = without_flag(next(each for each in sent if each.kind == "outcome")).with_body(
        event="refund", unitId="team"
    )
    assert found([*sent, *[refund] * 9], contracts=(contract,)) == []


def test_every_kind_of_finding_has_a_test_case() -> None:
    elsewhere = {"unequal_partitions", "empty_topic", "missing_topic", "unreadable_topic", "invalid_flag_files"}
    elsewhere |= {"attempts_without_trace", "requests_from_pauses", "unmatched_model_names", "early_traffic"}  # below
    elsewhere |= {"stalled_canary", "topic_loses_events", "topic_may_lose_events"}  # in test_stalls_and_settings.py
    elsewhere |= {"reused_request_id", "dependent_flags"}  # in test_ids_and_splits.py
    elsewhere |= {"calls_without_price"}  # in test_fixes.py
    elsewhere |= {"feedback_without_request"}  # in test_feedback.py
    elsewhere |= {"short_retention"}  # in tests/pipeline/checks/test_retention_watch.py
    assert {finding for finding, _ in FAULTS.values()} | elsewhere == set(EXPLANATIONS)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("failed", "traces", "is_found"),
    [
        (True, (..., ...), True),
        (True, "ab", True),
        (True, "aa", False),
        (False, (..., ...), True),
        (False, "ab", False),
    ],
)
def test_attempts_without_a_shared_trace_are_reported(failed, traces, is_found) -> None:
    def with_attempts(sent: Sent) -> list[Sent]:
        if sent.kind != "exposure":
            return [sent]
        earlier, last = (trace if trace is ... else f"{trace}{sent.at}" for trace in traces)
        attempt = late(-MINUTE // 60)(sent.with_body(eventId=..., failed=failed, traceId=earlier))
        return [attempt, sent.with_body(traceId=last)]

    findings = found(attempt for sent in healthy() for attempt in with_attempts(sent))
    assert ("attempts_without_trace" in findings) == is_found


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "failed", "expected"),
    [("traceId", False, {"requests_from_pauses"}), ("traceId", True, set()), ("userRequestId", False, set())],
)
def test_steps_that_only_pauses_tell_apart_are_reported(field, failed, expected) -> None:
    def with_step(sent: Sent) -> list[Sent]:
        if sent.kind != "exposure":
            return [sent]
        named = sent.with_body(**{field: f"request {sent.at}"})
        return [late(-MINUTE // 60)(named.with_body(eventId=..., failed=failed)), named]

    findings = found(attempt for sent in healthy() for attempt in with_step(sent))
    assert {"requests_from_pauses", "attempts_without_trace"}.intersection(findings) == expected


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("model", "expected"),
    [("openai/support_model_b-2026-01-01", []), ("gpt-4.1", ["route_drift", "unmatched_model_names"])],
)
def test_model_names_are_compared_as_workers_do(model: str, expected: list[str]) -> None:
    fault = to("exposure", lambda sent: sent.with_body(modelRoute=model), "candidate")
    assert sorted(found(map(fault, healthy()))) == expected


@pytest.mark.slow
def test_a_model_that_is_not_among_the_listed_models_of_its_variation_is_reported() -> None:
    listed = load_contract(
        CONTRACT.text.replace("support_model_b", "support_model_b\n      models: [o3]"), "route.yaml"
    )
    fault = to("exposure", lambda sent: sent.with_body(modelRoute="reasoning-deployment"), "candidate")
    assert "unmatched_model_names" in found(map(fault, healthy()), contracts=(listed,))


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("where", "hint"),
    [
        ("{status: escalated}", None),
        (
            "{status: Escalated}",
            "status is never Escalated, which the metric's where condition names; did you mean escalated?",
        ),
        ("{staus: escalated}", "has staus, which the metric's where condition needs; did you mean status?"),
    ],
)
def test_a_condition_that_no_event_can_meet_is_reported(where, hint) -> None:
    metric = f"    escalated: {{event: support_conversation_outcome, where: {where}, kind: mean, aggregate: count"
    text = CONTRACT.text.replace("  primaryMetric", f"{metric}, window: 1h, goal: decrease}}\n  primaryMetric")
    sent = map(to("outcome", lambda sent: sent.with_body(status="escalated")), healthy())
    findings = examined(topics_of(sent), [load_contract(text, "route.yaml")]).findings
    assert [hint in str(finding.details) for finding in findings] == ([True] if hint else [])


@pytest.mark.slow
def test_only_candidate_traffic_is_reported_before_the_first_live_state() -> None:
    offline = [replace(CONTRACT, states=(("offline", 0),))]
    assert "early_traffic" in found(healthy(), contracts=offline)
    assert "early_traffic" not in found(map(to("", lost, "candidate"), healthy()), contracts=offline)
    assert found(healthy(), contracts=[replace(CONTRACT, states=(("ab", 0), ("offline", 1)))]) == []


@pytest.mark.slow
def test_early_traffic_that_ended_over_a_week_ago_is_not_reported() -> None:
    offline = [replace(CONTRACT, states=(("offline", 0),))]
    sent = healthy(units=50, hours=1)
    for age, is_reported in ((7 * DAY, True), (8 * DAY, False)):
        findings = examined(topics_of(sent), offline, now=BEGIN + age).findings
        assert ("early_traffic" in [finding.id for finding in findings]) == is_reported


@pytest.mark.slow
def test_cancelled_requests_are_reported_as_such_and_not_as_missing_outcomes() -> None:
    def cancel(sent: Sent) -> Sent | None:
        if sent.body["variation"] != "candidate" or zlib.crc32(sent.key) % 5 >= 2:
            return sent
        return sent.with_body(cancelled=True) if sent.kind == "exposure" else None

    assert found(map(cancel, healthy())) == ["failures_differ"]
