"""The doctor finds repeated request IDs, flags whose assignments depend on each other, and filters that fail."""

import random
import tomllib

import pytest

from contracts.durations import SECOND
from contracts.flags import load_contract
from contracts.times import format_time
from contracts.wire.markers import VERSION_MARKER
from operations.doctor.findings import NotChecked, PassedCheck
from readout.decide.second_readings.records import GIVE_OWN_IDS, PUBLISH_AS_CORRECTIONS
from tests.support import ROOT
from tests.support.doctor_traffic import BEGIN, HOUR, Sent, examined, topics_of

FLAG = "flag: {key: KEY, type: string, variations: {control: a, candidate: b}}"


def event(kind, flag, unit, variation, at, **fields):
    body = {"event": "ai_model_call", "flagKey": flag, "unitId": unit, "variation": variation}
    body |= {"timestamp": format_time(at)} | ({"assignmentUnit": "user"} if kind == "exposure" else {})
    return Sent(kind, unit, body | fields, at, unit.encode())


def report_on(sent, flag=FLAG):
    keys = sorted({one.body["flagKey"] for one in sent})
    contracts = [load_contract(flag.replace("KEY", key), f"{key}.yaml") for key in keys]
    return examined(topics_of(sent, 1), contracts, now=BEGIN + HOUR)


def details_of(finding_id, sent, flag=FLAG):
    findings = report_on(sent, flag).findings
    return [detail.seen for finding in findings if finding.id == finding_id for detail in finding.details]


def calls(ids, seconds=(0, 40, 600, 640)):
    """Return the calls of 40 users within an hour. `ids` returns fields, given the numbers of a user and a call."""
    sent = []
    for user in range(40):
        for call, second in enumerate(seconds):
            place = "route", f"u{user}", "control", BEGIN + (60 * user + second) * SECOND
            sent.append(event("exposure", *place, eventId=f"{user}-{call}", **ids(user, call)))
            sent.append(event("outcome", *place, eventId=f"{user}-{call}.call", latencyMs=2_000))
    return sent


@pytest.mark.slow_variations
@pytest.mark.parametrize("pattern", ["turn-{turn}", "session-{talk}", "0000", "u{user}", "{user}-session-{talk}"])
def test_a_request_id_that_repeats_is_named_with_an_example(pattern):
    sent = calls(lambda user, call: {"userRequestId": pattern.format(user=user, talk=call // 2, turn=call % 2)})
    [detail] = details_of("reused_request_id", sent)
    assert detail.endswith(f"such as '{pattern.format(user=0, talk=0, turn=0)}' of 'u0'")


def test_a_constant_request_id_is_found_among_agent_steps():
    sent = calls(lambda *_: {"userRequestId": "0000"}, seconds=(0, 3, 600, 603))
    assert details_of("reused_request_id", sent) == ["all 40 requests go on after a pause, such as '0000' of 'u0'"]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("ids", "seconds"),
    [
        pytest.param(lambda _, call: {"userRequestId": f"turn-{call}"}, (0, 40), id="unique within a unit"),
        pytest.param(lambda user, _: {"userRequestId": f"r{user}"}, (0, 3, 600), id="an agent with a slow tool"),
        pytest.param(lambda user, _: {"userRequestId": f"r{user}", "traceId": f"t{user}"}, (0, 600), id="one trace"),
        pytest.param(lambda user, _: {"userRequestId": f"{user:032x}"}, (0, 20, 40), id="slow tools and UUIDs"),
    ],
)
def test_the_advised_ids_are_no_finding(ids, seconds):
    assert details_of("reused_request_id", calls(ids, seconds)) == []


@pytest.mark.parametrize(("waiting", "is_found"), [(26, False), (27, True)])
def test_waits_under_unique_ids_are_unknown_unless_most_requests_have_them(waiting, is_found):
    sent = calls(lambda user, call: {"userRequestId": f"r{user}-{call * (user >= waiting)}"}, seconds=(0, 600))
    assert bool(details_of("reused_request_id", sent)) == is_found
    assert any("wait for a tool or a person" in text for text in report_on(sent).texts_of(NotChecked)) != is_found


@pytest.mark.parametrize(("version", "details"), [({}, 1), ({VERSION_MARKER: BEGIN}, 0)])
def test_another_value_under_one_event_id_is_a_finding_unless_it_is_a_correction(version, details):
    sent = calls(lambda *_: {}, seconds=[0])
    sent += [one.with_body(latencyMs=1, **version) for one in sent if one.kind == "outcome"]
    seen = details_of("reused_event_id", sent)
    assert [".call' of 'u" in text for text in seen] == [True] * details


@pytest.mark.parametrize(("version", "details"), [(1, 1), (2, 0)])
def test_a_second_correction_needs_a_higher_version(version, details):
    sent = calls(lambda *_: {}, seconds=[0])
    outcomes = [one for one in sent if one.kind == "outcome"]
    sent += [one.with_body(latencyMs=1, **{VERSION_MARKER: 1}) for one in outcomes]
    sent += [one.with_body(latencyMs=2, **{VERSION_MARKER: version}) for one in outcomes]
    assert len(details_of("reused_event_id", sent)) == details


@pytest.mark.parametrize(("delay", "details"), [(0, 0), (SECOND, 1)], ids=["the original's time", "its own time"])
def test_a_correction_without_an_id_needs_its_originals_time(delay, details):
    sent = []
    for number in range(100):
        names = "route", f"u{number}", "control"
        at = BEGIN + number * SECOND
        sent += [event("exposure", *names, at), event("outcome", *names, at, latencyMs=1)]
        sent.append(event("outcome", *names, at + delay, latencyMs=2, **{VERSION_MARKER: 1}))
    assert ["no outcome is corrected" in text for text in details_of("ignored_fields", sent)] == [True] * details


def test_the_readout_names_the_same_fix_for_differing_copies():
    advice = tomllib.loads((ROOT / "operations/doctor/findings.toml").read_text())["reused_event_id"]
    assert advice["fix"].startswith(f"Are they corrections? If so, {PUBLISH_AS_CORRECTIONS}. If not, {GIVE_OWN_IDS}")


def assigned(rules, units=600):
    """Return an exposure of each user to each flag. A rule says from a user's number and fields who has `candidate`."""
    sent = []
    for user in range(units):
        traits = {"attributes": {"plan": "pro" if user % 3 else "free", "region": "eu" if user % 2 else "us"}}
        traits["segments"] = ["staff"] if user % 5 == 0 else []
        for flag, rule in rules.items():
            variation = "candidate" if rule(user, traits) else "control"
            sent.append(event("exposure", flag, f"u{user}", variation, BEGIN + user * SECOND, **traits))
    return sent


def bucket(salt, user):
    return random.Random(f"{salt} {user}").random()  # noqa: S311


def hashed(salt, share=0.5, among=lambda *_: True):
    return lambda user, traits: among(user, traits) and bucket(salt, user) < share


def is_pro(_, traits):
    return traits["attributes"]["plan"] == "pro"


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(hashed(1), hashed(1), id="the same split"),
        pytest.param(hashed(1, 0.1), hashed(1), id="10% and 50% of one hash"),
        pytest.param(hashed(1), lambda user, _: bucket(1, user) >= 0.5, id="the opposite split"),
        pytest.param(hashed(1, among=is_pro), hashed(1, among=is_pro), id="the same split of a segment"),
    ],
)
def test_flags_with_one_hash_are_named(first, second):
    [detail] = details_of("dependent_flags", assigned({"route": first, "other": hashed(2), "summary": second}))
    assert detail.startswith("route and summary: all ")


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    "among",
    [
        pytest.param(lambda *_: True, id="everybody"),
        pytest.param(is_pro, id="one attribute"),
        pytest.param(lambda _, traits: traits["attributes"] == {"plan": "pro", "region": "eu"}, id="two attributes"),
        pytest.param(lambda _, traits: bool(traits["segments"]), id="a segment"),
        pytest.param(lambda user, _: user > 310, id="ramped up together"),
    ],
)
def test_flags_with_their_own_salts_are_quiet_whoever_they_target(among):
    report = report_on(assigned({"route": hashed(1, 0.8, among), "summary": hashed(2, 0.8, among)}))
    assert "dependent_flags" not in [finding.id for finding in report.findings]
    assert "no flag's assignments are seen to depend on another flag's" in report.texts_of(PassedCheck)


def in_state(state):
    states = f"[{{state: {state}, from: '2020-01-01T00:00:00Z'}}]"
    return f"{FLAG}\nexperiment: {{key: KEY_test, allocation: {{control: 0.5, candidate: 0.5}}, states: {states}}}"


def test_an_attribute_that_follows_the_variation_hides_no_dependence():
    def with_model(user, traits):
        is_candidate = bucket(1, user) < 0.5
        traits["attributes"]["model"] = "new" if is_candidate else "old"
        return is_candidate

    [detail] = details_of("dependent_flags", assigned({"route": with_model, "summary": hashed(1)}), in_state("ab"))
    assert detail.startswith("route and summary: all ")


def test_flags_whose_internal_users_are_the_same_are_quiet():
    assert details_of("dependent_flags", assigned({"route": is_pro, "summary": is_pro}), in_state("internal")) == []


@pytest.mark.slow
def test_a_flag_with_one_variation_for_everybody_depends_on_no_flag():
    rules = {"route": hashed(1), "winner": hashed(1, 1), "other_winner": hashed(1, 1)}
    assert details_of("dependent_flags", assigned(rules)) == []


@pytest.mark.parametrize(("units", "pairs"), [(99, 0), (100, 1)])
def test_flags_are_compared_from_100_common_units(units, pairs):
    assert len(details_of("dependent_flags", assigned({"a": hashed(1), "b": hashed(1)}, units))) == pairs


@pytest.mark.nightly
@pytest.mark.slow
def test_fifty_independent_flags_are_quiet():
    rules = {f"flag_{number}": hashed(number, (0.01, 0.05, 0.5)[number % 3]) for number in range(50)}
    assert details_of("dependent_flags", assigned(rules, 200)) == []


@pytest.mark.slow
def test_a_long_list_of_pairs_is_cut():
    details = details_of("dependent_flags", assigned({f"flag_{number}": hashed(1) for number in range(6)}, 120))
    assert (len(details), details[-1]) == (11, "and 5 more pairs")


def test_a_filter_on_false_is_reported_if_the_field_is_only_ever_true():
    reads = "event: ai_model_call, field: latencyMs, where: {cached: false}"
    metric = f"{{{reads}, aggregate: mean, kind: mean, window: 1h, goal: decrease}}"
    flag = f"{FLAG}\nexperiment: {{key: test, metrics: {{latency: {metric}}}}}"
    sent = calls(lambda _user, _call: {})
    sent = [one.with_body(cached=True) if number % 6 == 1 else one for number, one in enumerate(sent)]
    [seen] = details_of("metrics_without_values", sent, flag)
    assert seen.endswith("write cached: [0, null] in the where of the metric latency")


@pytest.mark.parametrize(
    ("fields", "is_said"), [({"timestamp": ...}, True), ({}, False), ({"timestamp": ..., "eventId": "a"}, False)]
)
def test_outcomes_that_may_have_been_sent_again_are_counted(fields, is_said):
    sent = calls(lambda *_: {})
    for at in (BEGIN + 700 * SECOND, BEGIN + 900 * SECOND):
        batch = (event("outcome", "route", f"u{user}", "control", at, event="paid", amount=10) for user in range(7))
        sent += [one.with_body(**fields) for one in batch]
    assert any("7 outcomes without an eventId" in text for text in report_on(sent).texts_of(NotChecked)) == is_said
