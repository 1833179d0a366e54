"""No argument makes the client raise, and the pipeline's decoder accepts all that it publishes."""

import json
import math
import random
import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, Final, NoReturn

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.wire.limits import MAX_NUMBER
from evidence_client import Assignment, Evidence, Kind, Loss, MemoryPublisher, Run
from evidence_client.events import FIELDS, MAX_VALUE_BYTES
from pipeline.validate.decoder import BatchDecoder
from tests.support.client.assignments import RAN, assigned
from tests.support.pipeline.records import BOOK, NOON, a_record

CALLS: Final = 10
KINDS: Final[tuple[Kind, ...]] = ("exposure", "outcome", "guardrail")
WIRE: Final = ("event", "eventId", "flagKey", "unitId", "unit_id", "variation", "timestamp", "segments", "metrics")


class Name(str, Enum):  # noqa: UP042  # as older services write it
    """A subclass of str."""

    RIGHT = "support_answer_model_route"


class Hostile:
    """A value that raises on any use."""

    def _raise(self, *_: object) -> NoReturn:
        raise RuntimeError

    __class__ = property(_raise)
    __len__ = __iter__ = __hash__ = __bool__ = __float__ = __str__ = _raise


class Decisive(IntEnum):
    """A subclass of int."""

    YES = 1


SCALARS: Final = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(),
    st.text(alphabet=st.characters(categories=["Cs", "Cc", "Lu"])),
    st.binary(max_size=5),
    st.sampled_from(
        ["x" * 256, "x" * 257, "x" * 1025, "", "\0", "\n", "none", *WIRE, "info", "severe", "warning", Name.RIGHT]
    ),
    st.sampled_from(
        [10**308, 10**400, -(10**4000), math.nan, math.inf, -0.0, 5e-324, np.float64(1.5), np.float32(1.5), np.int64(1)]
    ),
    st.sampled_from([Decimal("0.1"), 1j, date(2026, 6, 7), object(), Decisive.YES, Ellipsis, print]),
    st.datetimes(),
    st.datetimes(timezones=st.timezones()),
)
ANYTHING: Final = st.recursive(
    SCALARS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.tuples(inner), st.dictionaries(st.text(max_size=3), inner, max_size=3)
    ),
    max_leaves=5,
)

Evidential = Callable[[Evidence, Run], None]


def usually(valid: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Draw a valid value; one time in eight, anything."""
    return st.integers(0, 7).flatmap(lambda n: ANYTHING if n == 0 else valid)


NAMES: Final = st.one_of(st.text(min_size=1, max_size=40), st.sampled_from(["x" * 256, "größer", "\U0001d4b3", *WIRE]))
NUMBERS: Final = st.one_of(st.booleans(), st.integers(), st.floats(), st.sampled_from([Decisive.YES, np.float64(2)]))
ASSIGNMENTS: Final = st.fixed_dictionaries(
    {"flag_key": usually(st.sampled_from(["support_answer_model_route", Name.RIGHT])), "unit_id": usually(NAMES)},
    optional={
        "variation": usually(st.sampled_from(["control", "candidate", "fallback"])),
        "assignment_unit": usually(NAMES),
        "experiment_key": usually(st.sampled_from([None, "support_answer_model_route_2026_06"])),
        "attributes": usually(st.dictionaries(NAMES, st.text(), max_size=3)),
        "segments": usually(st.lists(NAMES, max_size=3)),
        "reason": usually(st.one_of(st.none(), st.text(max_size=20))),
    },
).map(lambda fields: assigned(**fields))
ROUTES: Final = st.fixed_dictionaries(
    {"model_route": usually(NAMES)},
    optional={name: usually(NAMES) for name in ("prompt_version", "retrieval_profile", "nonsense")},
)
TIMES: Final = st.fixed_dictionaries(
    {},
    optional={
        "at": usually(st.datetimes(datetime(1999, 1, 1), datetime(2026, 6, 8), timezones=st.timezones())),  # noqa: DTZ001
        "event_id": usually(NAMES),
    },
)


@st.composite
def calls(draw: st.DrawFn) -> Evidential:
    """Draw a call of the client."""
    assignment = draw(st.one_of(ASSIGNMENTS, ANYTHING))
    match draw(st.sampled_from(KINDS)):
        case "exposure":
            route, fallback = draw(ROUTES), draw(st.booleans())

            def expose(evidence: Evidence, _: Run) -> None:
                with evidence.run(assignment) as run:
                    (run.fell_back if fallback else run.executed)(**route)

            return expose
        case "outcome":
            event, when = draw(usually(NAMES)), draw(TIMES)
            metrics = draw(usually(st.dictionaries(NAMES, usually(NUMBERS), max_size=4)))
            return lambda evidence, _: evidence.outcome(assignment, event, metrics, **when)
    name, value, when = draw(usually(NAMES)), draw(usually(NUMBERS)), draw(TIMES)
    more = {
        "severity": draw(usually(st.sampled_from(["info", "warning", "severe"]))),
        "confirmed": draw(usually(st.sampled_from([None, True, False]))),
        "event": draw(usually(NAMES)),
    }
    return lambda evidence, _: evidence.guardrail(assignment, name, value, **more, **when)


def refusals(published: MemoryPublisher) -> list[tuple[str, str, bytes]]:
    """Return reason, message and value of each event that the pipeline's decoder refuses."""
    decoder = BatchDecoder(BOOK, max_value_bytes=1 << 20, max_future_us=600_000_000)
    found: list[tuple[str, str, bytes]] = []
    for kind in KINDS:
        records = [
            a_record(message.value, offset, key=message.key)
            for offset, message in enumerate(published.messages)
            if message.kind == kind
        ]
        decoded = decoder.decode(kind, kind, records, NOON)
        valid = [*decoded.events.to_pylist(), *decoded.unit_events.to_pylist()]
        assert len(valid) + len(decoded.refused) == len(records)
        units = [event["unit_id"] for event in sorted(valid, key=lambda event: event["offset"])]
        refused = {refusal.record.offset for refusal in decoded.refused}
        assert units == [record.key.decode() for record in records if record.offset not in refused]  # type: ignore[union-attr]
        found += [(refusal.reason, refusal.message, refusal.record.value or b"") for refusal in decoded.refused]
    return found


@pytest.mark.nightly
@pytest.mark.slow
@given(st.lists(calls(), min_size=CALLS, max_size=CALLS))
def test_arbitrary_arguments_never_raise_or_produce_invalid_events(drawn: list[Evidential]) -> None:
    """Except for unknown flags and variations: the client has no flag files."""
    published = MemoryPublisher()
    evidence = Evidence(published, clock=lambda: NOON / 1e6)
    for call in drawn:
        call(evidence, evidence.run())
    unknown = {"unknown_flag", "unknown_variation"}
    assert [refusal for refusal in refusals(published) if refusal[0] not in unknown] == []
    counts = evidence.counts()
    assert counts.recorded == counts.acknowledged + sum(counts.dropped.values())


@pytest.mark.slow
def test_five_thousand_random_calls_never_raise_or_produce_invalid_events() -> None:
    """Each value is valid for some argument, but may be passed for any."""
    rng = random.Random(7)  # noqa: S311  # made-up calls
    published = MemoryPublisher()
    evidence = Evidence(published, clock=lambda: NOON / 1e6)
    zone = timezone(timedelta(hours=2))
    values: list[Any] = [None, True, 0, -1.5, math.nan, 1e60, 10**400, 3 + 1j, "", "x" * 300, "\ud800", "größer", b""]
    values += [{}, {"plan": "pro"}, {"cost": 0.01}, {"unitId": 1}, {"": 1}, [], ["paid"], [1], "candidate", "severe"]
    values += [datetime(2026, 6, 7, tzinfo=zone), datetime(2036, 6, 7, tzinfo=zone), datetime(2026, 6, 7), object()]  # noqa: DTZ001

    def some(valid: object) -> Any:  # anything
        return valid if rng.random() < 0.9 else rng.choice(values)

    for number in range(5_000):
        fields = {"attributes": some({}), "segments": some([]), "reason": some(None), "assignment_unit": some("user")}
        assignment = some(assigned(some(f"conv_{number}"), variation=some("control"), **fields))
        when = {"at": some(None), "event_id": some(None)}
        match number % 3:
            case 0:
                with evidence.run(assignment) as run:
                    run.executed(model_route=some("a"), prompt_version=some("b"), retrieval_profile=some(None))
            case 1:
                evidence.outcome(assignment, some("answered"), some({"turns": some(3)}), **when)
            case _:
                evidence.guardrail(assignment, some("g"), some(1), severity=some("info"), confirmed=some(None), **when)
    assert {refusal[0] for refusal in refusals(published)} <= {"unknown_variation"}
    counts = evidence.counts()
    skipped = sum(counts.skipped.values()) - counts.skipped["odd_value"]
    unassigned = sum(outcome["event"] == "ai_unassigned_request" for outcome in published.outcomes)
    assert counts.recorded + skipped - unassigned == 5_000  # such a run also counts as `no_assignment`
    assert counts.acknowledged > 1_500
    assert counts.dropped["invalid"] > 1_500
    assert set(counts.dropped) == {"invalid"}


@pytest.mark.slow
@given(
    st.text(min_size=1, max_size=1024),
    st.dictionaries(st.text(min_size=1, max_size=256), st.text(), max_size=3),
    st.lists(st.text(min_size=1, max_size=256), max_size=3),
    st.dictionaries(
        st.text(min_size=1, max_size=256).filter(lambda name: name not in FIELDS),
        st.one_of(st.booleans(), st.integers(-int(MAX_NUMBER), int(MAX_NUMBER)), st.floats(-MAX_NUMBER, MAX_NUMBER)),
        max_size=5,
    ),
)
def test_every_event_that_the_contract_allows_is_published(
    unit_id: str, attributes: dict[str, str], segments: list[str], metrics: dict[str, float]
) -> None:
    published = MemoryPublisher()
    evidence = Evidence(published, clock=lambda: NOON / 1e6)
    assignment = assigned(unit_id, attributes=attributes, segments=segments)
    with evidence.run(assignment) as run:
        run.executed(**RAN)
    run.outcome("answered", metrics)
    run.guardrail("unsafe_answer", 0, severity="info")
    assert evidence.counts().dropped == {}
    assert refusals(published) == []
    assert {name: value for name, value in published.outcomes[0].items() if name in metrics} == metrics


WRONG = [
    pytest.param({"unit_id": 9.5}, "unitId should be a string, not float", id="unit ID"),
    pytest.param({"unit_id": ""}, "unitId should have 1 to 1024 characters, not 0", id="empty unit ID"),
    pytest.param({"unit_id": "x" * 1025}, "unitId should have 1 to 1024 characters, not 1025", id="long unit ID"),
    pytest.param(
        {"unit_id": "\ud800"}, "a string contains half of a surrogate pair, which UTF-8 cannot encode", id="surrogate"
    ),
    pytest.param({"flag_key": None}, "an assignment should have a flag_key or an experiment_key", id="no flag"),
    pytest.param({"segments": "paid"}, "segments should be a list of names, not a str", id="segments"),
    pytest.param({"variation": None}, "variation should be a string, not NoneType", id="variation"),
]


@pytest.mark.parametrize(("changes", "why"), WRONG)
def test_an_invalid_assignment_is_dropped_and_the_field_is_named(changes: dict[str, Any], why: str) -> None:
    losses: list[Loss] = []
    evidence = Evidence(MemoryPublisher(losses.append))
    evidence.outcome(assigned(**changes), "answered", {})
    assert [(loss.reason, loss.why) for loss in losses] == [("invalid", why)]


@pytest.mark.parametrize(
    ("metrics", "why"),
    [
        pytest.param({"unitId": 3}, "a metric cannot have the name unitId, which every event has", id="field"),
        pytest.param({3: 3}, "the name of a metric should be a string, not int", id="name"),
        pytest.param(3, "metrics should map names to booleans and numbers, not be a int", id="no metrics"),
    ],
)
def test_an_invalid_metric_is_left_out_and_named(metrics: Any, why: str, caplog) -> None:  # anything
    published = MemoryPublisher()
    Evidence(published).outcome(assigned("ada"), "answered", metrics)
    assert [outcome["unitId"] for outcome in published.outcomes] == ["ada"]
    assert why in caplog.text


def test_invalid_optional_fields_of_an_assignment_and_a_route_are_left_out() -> None:
    published = MemoryPublisher()
    assignment = assigned(attributes={"plan": "pro", "seats": 3, "cart": []}, reason=1.5, experiment_key="")
    with Evidence(published).run(assignment) as run:
        run.executed(model_route="a", prompt_version="x" * 300)
    run.guardrail("pii", 1, severity="info", confirmed="yes", event_id=1.5, event=None)

    [exposure], [guardrail] = published.exposures, published.guardrails
    assert (exposure["attributes"], exposure["promptVersion"]) == ({"plan": "pro", "seats": "3"}, "none")
    assert not {"reason", "experimentKey", "confirmed"} & {*exposure, *guardrail}


def test_attributes_that_an_exclusion_may_name_are_published_as_text() -> None:
    published = MemoryPublisher()
    Evidence(published).outcome(assigned(attributes={"staff": True, "tier": 2.0, "score": 0.5}), "answered")
    assert published.outcomes[0]["attributes"] == {"staff": "true", "tier": "2", "score": "0.5"}


@pytest.mark.parametrize("fault", [{"event_id": 1.5}, {"at": "yesterday"}, {"version": "2"}])
def test_a_correction_that_cannot_replace_its_outcome_is_dropped(fault) -> None:
    evidence = Evidence(MemoryPublisher())
    evidence.outcome(assigned(), "judged", **{"version": 2, "event_id": "e", "at": datetime.now(UTC), **fault})
    assert evidence.counts().dropped == {"invalid": 1}


@pytest.mark.parametrize(
    ("at", "why"),
    [
        pytest.param(datetime(2026, 6, 7), "at should be a datetime with a zone", id="naive"),  # noqa: DTZ001
        pytest.param("2026-06-07T10:15:30Z", "at should be a datetime with a zone", id="text"),
        pytest.param(datetime(1999, 12, 31, tzinfo=UTC), "in or after the year 2000", id="early"),
        pytest.param(datetime(2126, 6, 7, tzinfo=UTC), "s ahead of the clock", id="future"),
    ],
)
def test_an_event_with_an_invalid_time_is_dropped(at: Any, why: str) -> None:  # anything
    losses: list[Loss] = []
    evidence = Evidence(MemoryPublisher(losses.append))
    evidence.outcome(assigned(), "answered", {}, at=at)
    [loss] = losses
    assert loss.reason == "invalid"
    assert why in loss.why


def test_values_that_raise_on_any_use_are_reported_as_dropped() -> None:
    hostile: Any = Hostile()
    evidence = Evidence(MemoryPublisher())
    for assignment in (hostile, *(assigned(**{name: hostile}) for name in ("unit_id", "variation", "segments"))):
        evidence.outcome(assignment, "answered", {})
        with evidence.run(assignment) as run:
            run.executed(**RAN)
    evidence.outcome(assigned(), hostile, hostile, at=hostile, event_id=hostile)
    evidence.outcome(assigned(), "answered", {"cost": hostile})
    evidence.guardrail(assigned(), hostile, hostile, severity=hostile)
    with evidence.run(assigned()) as run:
        run.executed(model_route=hostile, prompt_version=hostile)
    assert sum(evidence.counts().dropped.values()) == evidence.counts().recorded == 12


def test_calls_with_wrong_arguments_are_reported_as_dropped() -> None:
    losses: list[Loss] = []
    evidence = Evidence(MemoryPublisher(losses.append))
    wrong: Any = evidence
    wrong.outcome()
    wrong.guardrail(assigned(), "unsafe_answer", 1)
    with wrong.run(assigned()) as run:
        run.executed(model="support_model_b")
        run.executed("support_model_b")
    assert [loss.reason for loss in losses] == ["invalid"] * 4
    assert evidence.counts().skipped == {"not_executed": 1}


def test_an_event_above_the_size_limit_is_dropped_as_too_large() -> None:
    losses: list[Loss] = []
    evidence = Evidence(MemoryPublisher(losses.append))
    evidence.outcome(assigned(attributes={"essay": "x" * (MAX_VALUE_BYTES - 500)}), "answered", {})
    evidence.outcome(assigned(attributes={"essay": "ü" * (MAX_VALUE_BYTES // 2)}), "answered", {})
    assert [loss.reason for loss in losses] == ["too_large"]
    assert evidence.counts().acknowledged == 1


def test_every_event_has_an_id_of_its_own() -> None:
    published = MemoryPublisher()
    evidence = Evidence(published)
    for _ in range(100):
        evidence.outcome(assigned(), "answered", {})
    assert len({uuid.UUID(outcome["eventId"]) for outcome in published.outcomes}) == 100


@pytest.mark.parametrize(
    ("value", "cost", "is_odd"),
    [
        (Decimal("0.5"), 0.5, False),
        (np.bool_(1), 1, False),
        (None, None, False),
        (math.nan, None, True),
        (Decimal("sNaN"), None, True),
        (-MAX_NUMBER, -MAX_NUMBER, False),
        pytest.param(-int(MAX_NUMBER) - 1, None, True, id="beyond the contract's limit"),
        pytest.param(10**5000, None, True, id="too great"),
        ("s3cret", None, True),
    ],
)
def test_one_invalid_value_does_not_drop_the_whole_outcome(value, cost, is_odd, caplog) -> None:
    published = MemoryPublisher()
    Evidence(published).outcome(assigned(), "answered", {"resolved": True, "cost": value})
    assert [(outcome["resolved"], outcome.get("cost")) for outcome in published.outcomes] == [(True, cost)]
    assert ("the metric 'cost'" in caplog.text) == is_odd
    assert "s3cret" not in caplog.text


def test_loss_reports_do_not_contain_event_values() -> None:
    """Losses are logged, and values may be personal data."""
    losses: list[Loss] = []
    evidence = Evidence(MemoryPublisher(losses.append))
    evidence.outcome(assigned("s3cret" * 1_000, attributes={"plan": "s3cret"}), "s3cret", {"cost": 1})
    evidence.guardrail(assigned(), "unsafe", "s3cret", severity="info")
    assert len(losses) == 2
    assert "s3cret" not in json.dumps([loss.why for loss in losses])


def test_times_in_any_zone_are_converted_to_utc() -> None:
    published = MemoryPublisher()
    evidence = Evidence(published)
    odd = timezone(timedelta(hours=-11, minutes=-7, seconds=-13))
    evidence.outcome(assigned(), "answered", {}, at=datetime(2026, 6, 7, 1, 2, 3, 4, tzinfo=odd))
    assert published.outcomes[0]["timestamp"] == "2026-06-07T12:09:16.000004Z"


def test_events_can_be_published_with_only_a_unit_id() -> None:
    published = MemoryPublisher()
    evidence = Evidence(published)
    evidence.outcome("conv_1", "ticket_reopened")
    evidence.guardrail("conv_1", "unsafe_answer", 1, severity="info")
    evidence.outcome("", "ticket_reopened")
    (outcome,), (guardrail,) = published.outcomes, published.guardrails
    assert outcome.keys() == {"event", "eventId", "unitId", "timestamp"}
    assert (guardrail["unitId"], guardrail["guardrail"]) == ("conv_1", "unsafe_answer")
    assert evidence.counts().dropped == {"invalid": 1}


def test_half_an_emoji_in_an_attribute_does_not_lose_the_event() -> None:
    publisher = MemoryPublisher()
    assignment = Assignment("route", "conv_1", "candidate", "conversation", attributes={"title": "Hi \ud83d"})
    Evidence(publisher).outcome(assignment, "done", {"solved": True})
    assert publisher.outcomes[0]["attributes"] == {"title": "Hi \ufffd"}
