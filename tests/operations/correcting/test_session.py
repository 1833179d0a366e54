"""Corrections on a lake that the real decoder, join and checkpoints write."""

import json

import jsonschema
import pytest

from contracts.errors import EvidenceError, KafkaUnavailable, SettingsError
from contracts.events import UNASSIGNED_EVENT
from operations.forget.request import ErasureRequest
from operations.schemas import unassigned_request_schema
from sinks.correction_ledger import read_corrections
from tests.support.corrections import Scene
from tests.support.pipeline.lab import FLAG, outcome, unit_event

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


def paid(unit, cost=100, hour=10.5, **more):
    return outcome(unit, hour, **{"cost": cost, "eventId": unit} | more)


def version(number):
    return {"evidence.version": number}


FORMS = [
    paid("with an ID"),
    paid("without an ID", eventId=None),
    paid("with a row number", eventId=None, event_id=17),
    paid("with a request's number", userRequestId=17),
    paid("with the version 0", **version(0)),
    paid("with a time as its version", **version(1.8e15)),
    *[paid("sent twice")] * 2,
    *[paid("sent twice without an ID", eventId=None)] * 2,
    paid("retried later"),
    paid("retried later", hour=11.5),
    paid("corrected later", 7),
    paid("corrected later", hour=15, **version(1)),
    unit_event("without a flag", 10.5, cost=100, eventId="a"),
    unit_event("without a flag or an ID", 10.5, cost=100),
]


@pytest.mark.parametrize("closed", ["never", "before", "after"])
def test_each_form_of_outcome_is_scaled_once_and_restored(scene, closed):
    scene.publish(*FORMS, close=closed == "before")
    described = """SELECT unit_id, flag_key, variation, event, event_id, event_time, user_request_id
                   FROM events_once ORDER BY ALL"""
    before = scene.ask(described)

    assert scene.correct() == {"send": 12}
    scene.work(close=closed == "after")
    assert scene.costs() == [1] * 12
    assert scene.ask(described) == before
    assert scene.correct() == {"done": 12}

    assert scene.correct(undo=True) == {"send": 12}
    assert scene.costs() == [100] * 12
    assert scene.lab.sent == []


def test_the_facts_of_open_windows_get_the_corrected_values(scene):
    scene.publish(paid("a"), paid("b", eventId=None))
    scene.correct(None, "resolved=false")
    scene.work(close=True)
    assert scene.ask("SELECT metrics['resolved'] FROM facts") == [(0,), (0,)]


def test_a_dry_run_shows_the_totals_and_writes_nothing(scene):
    scene.publish(paid("a", 140), paid("b", 60), paid("c", None))
    summary = scene.session().run(None).as_json(dry_run=True)

    total = {"event": "done", "flag": "route", "field": "cost", "outcomes": 2, "before": 200, "after": 2}
    assert (summary["sent"], summary["totals"]) == (0, [total])
    assert read_corrections(scene.lab.storage) == []


@pytest.mark.parametrize(
    ("criteria", "expected"),
    [
        ({}, "bcde"),
        ({"hours": (9.5, 10)}, "a"),
        ({"events": ["bill"]}, "e"),
        ({"flags": ["route"]}, "bc"),
        ({"flags": [""]}, "e"),
        ({"variations": ["candidate"]}, "c"),
        ({"attributes": {"release": "7"}}, "d"),
        ({"attributes": {"release": "8"}}, ""),
    ],
)
def test_only_selected_outcomes_are_corrected(scene, criteria, expected):
    scene.publish(
        paid("a", hour=9.9),
        paid("a", hour=10.1),  # a retry
        paid("b", hour=10),
        paid("c", variation="candidate"),
        paid("d", flagKey="other", attributes={"release": "7"}),
        unit_event("e", 10.5, "bill", cost=100),
        paid("f", hour=11),
    )
    scene.correct(**criteria)
    assert scene.costs() == [1 if unit in expected else 100 for unit in "abcdef"]


@pytest.mark.parametrize(
    ("criteria", "expected"),
    [
        ({"events": ["ai_model_call"]}, "abc"),
        ({"events": ["ai_model_call"], "flags": ["route"]}, "a"),
        ({"events": ["ai_model_call"], "flags": [""]}, "b"),
        ({"events": [UNASSIGNED_EVENT]}, "c"),
        ({"events": ["done"]}, "d"),
    ],
)
def test_call_outcomes_include_requests_without_a_variation_unless_a_flag_is_named(scene, criteria, expected):
    scene.publish(
        unit_event("a", 10.5, "ai_model_call", cost=100, flagKey="route", variation="control"),
        unit_event("b", 10.5, "ai_model_call", cost=100),
        unit_event("c", 10.5, UNASSIGNED_EVENT, cost=100),
        paid("d"),
    )
    scene.correct(**criteria)
    assert scene.costs() == [1 if unit in expected else 100 for unit in "abcd"]


def test_a_corrected_request_without_a_variation_meets_its_schema(scene):
    booleans = {"failed": True, "fallbackUsed": False, "evidence.gateway": True}
    scene.publish(unit_event("a", 10.5, UNASSIGNED_EVENT, cost=100, eventId="a", **booleans))
    assert scene.correct() == {"send": 1}

    correction = json.loads(scene.lab.logs["outcomes"][-1])
    jsonschema.validate(correction, unassigned_request_schema())
    assert correction.items() >= booleans.items()
    assert scene.costs() == [1]


def test_an_outcome_is_corrected_under_all_of_its_flags(scene):
    scene.publish(
        *(paid("a", flagKey=flag) for flag in ("route", "other")),
        *(paid("b", flagKey=flag, eventId=None) for flag in ("route", "other")),
        paid("c"),
        paid("c's conversation", flagKey="other", eventId="c"),
        paid("d", 300, flagKey="other", eventId="c"),
        paid("e", flagKey="other", eventId=None),
    )
    assert scene.correct(flags=["route"]) == {"send": 6}
    assert scene.costs() == [1, 1, 1, 1, 1, 1, 300, 100]


def test_an_id_that_is_used_again_is_another_outcome(scene):
    scene.publish(paid("a", 500), paid("a", hour=60))
    assert scene.correct(hours=(59, 61)) == {"send": 1}
    assert scene.costs() == [500, 1]


def test_a_second_run_sends_only_what_the_first_has_not_selected(scene):
    scene.publish(paid("a"), paid("b", hour=11.5))
    scene.correct(work=False)
    assert scene.correct(work=False) == {"done": 1}
    assert scene.correct(hours=(10, 12)) == {"send": 1, "done": 1}
    assert scene.costs() == [1, 1]


@pytest.mark.parametrize("is_read_between", [False, True])
@pytest.mark.parametrize("sent", [1, 0, 3])
def test_an_interrupted_run_is_finished_by_the_next(scene, sent, is_read_between):
    scene.publish(paid("a"), paid("a's conversation", flagKey="other", eventId="a"), *FORMS[:2])
    scene.sendable = sent
    with pytest.raises(KafkaUnavailable):
        scene.correct(flags=["route"])
    if is_read_between:
        scene.work()

    scene.sendable = 4
    scene.correct(flags=["route"])
    assert scene.costs() == [1] * 4
    assert [entry.is_interrupted for entry in read_corrections(scene.lab.storage)] == [True, False]


def test_an_interrupted_run_does_not_claim_what_a_later_command_has_changed(scene):
    scene.publish(paid("a"))
    scene.sendable = 0
    with pytest.raises(KafkaUnavailable):
        scene.correct()

    scene.sendable = 2
    assert scene.correct(None, "resolved=false") == {"send": 1}
    assert scene.correct() == {"send": 1}
    assert scene.costs() == [1]


def test_another_change_waits_until_the_lake_has_the_last_correction(scene):
    scene.publish(paid("a"))
    scene.correct(work=False)
    assert scene.correct(None, "resolved=false") == {"waiting": 1}
    assert scene.correct(None, "resolved=false") == {"send": 1}
    assert scene.costs() == [1]


def test_only_one_of_two_concurrent_commands_sends(scene):
    scene.publish(paid("a"))
    with pytest.raises(EvidenceError, match="another correction is running"):
        scene.session().run(scene.send, lambda *_: scene.correct(work=False))
    assert len(scene.lab.logs["outcomes"]) == 2


def test_a_wrong_factor_is_undone_before_the_right_one_applies(scene):
    scene.publish(paid("a"))
    scene.correct("cost=0.1")
    assert scene.correct() == {"scaled": 1}
    assert scene.correct("cost=0.1", undo=True) == {"send": 1}
    assert scene.correct("cost=0.1", undo=True) == {"unchanged": 1}
    assert scene.correct() == {"send": 1}
    assert scene.costs() == [1]


def test_an_undo_keeps_the_other_changes(scene):
    scene.publish(paid("a"))
    scene.correct()
    scene.correct(None, "cost=")
    assert scene.costs() == [None]
    scene.correct(None, "cost=", undo=True)
    assert scene.costs() == [1]


def test_a_later_version_of_the_service_is_neither_scaled_nor_undone(scene):
    scene.publish(paid("a"))
    scene.correct()
    scene.publish(paid("a", 2, **version(1)))
    assert scene.correct() == {"done": 1}
    scene.correct(undo=True)
    assert scene.costs() == [2]


def test_a_forgotten_unit_does_not_return(scene):
    scene.publish(paid("ada"), paid("bob"), paid("eve"))

    def forget(unit):
        ErasureRequest(str(scene.root), [unit], clock=scene.lab.clock, new_id=scene.lab.new_id).run(lambda: "")

    forget("ada")
    assert scene.correct(work=False) == {"send": 2}
    forget("bob")
    scene.work()
    assert scene.correct(undo=True) == {"send": 1}
    assert scene.ask("SELECT DISTINCT unit_id FROM events_once") == [("eve",)]


def test_the_correction_of_an_outcome_without_an_exposure_is_no_dead_letter(scene):
    scene.lab.publish("outcomes", paid("a"))
    scene.work()
    scene.correct()
    scene.work(close=True)
    assert scene.ask('SELECT "offset" FROM unjoined WHERE is_dead_letter') == [(0,)]


def test_outcomes_that_cannot_be_corrected_are_named(scene):
    scene.publish(
        paid("fine", 1e-290),
        *(paid("twins", cost, eventId=None) for cost in (100, 200)),
        paid("timed", eventId=None, **version(1.8e15)),
        unit_event("row", 10.5, cost=100, eventId="7", **version(1.8e15), **{"evidence.sequence": 1}),
        paid("huge", 1e14),
        paid("retired", flagKey="other"),
    )
    scene.lab.contracts = scene.lab.contracts[:1]
    scene.lab.publish("outcomes", paid("new", hour=12), paid("new, and too late", hour=14))

    scene.correct("cost=1e300", hours=(10, 13), work=False)
    named = {group["decision"]: [each["unit_id"] for each in group["named"]] for group in scene.summary["decisions"]}
    assert {code: sorted(units) for code, units in named.items() if code != "send"} == {
        "unread": ["new"],
        "overflow": ["huge"],
        "refused": ["retired"],
        "own_time": ["row"],
        "no_id": ["timed", "twins", "twins"],
    }


def test_closed_outcomes_that_have_lost_the_attribute_are_named(tmp_path):
    scene = Scene(tmp_path, FLAG + "  attributes: [plan]\n")
    scene.publish(paid("a", attributes={"release": "7", "plan": "free"}), close=True)
    assert scene.correct(attributes={"release": "7"}) == {"attribute": 1}
    assert scene.correct(attributes={"plan": "paid"}) == {}


def test_an_outcome_is_not_scaled_again_if_the_history_is_lost(scene):
    scene.publish(paid("a"))
    scene.correct()
    scene.lab.storage.delete(*scene.lab.storage.list("replays"))
    assert scene.correct() == {"no_original": 1}


def test_a_misspelt_field_is_refused(scene):
    scene.publish(paid("a"))
    with pytest.raises(SettingsError, match="did you mean cost"):
        scene.correct("costs=0.01")


def test_a_rename_can_be_repeated_and_undone(scene):
    scene.publish(paid("a", 10), paid("b", None, usd=20), paid("c", 30, usd=7), unit_event("d", 10.5, usd=40))
    assert scene.correct(None, rename="usd=cost") == {"send": 2, "unchanged": 2}
    assert [(total["before"], total["after"]) for total in scene.summary["totals"]] == [(0, 40), (0, 20)]
    assert scene.correct(None, rename="usd=cost") == {"done": 2, "unchanged": 2}
    assert scene.costs() == [10, 20, 30, 40]

    assert scene.correct(None, rename="usd=cost", undo=True) == {"send": 2, "unchanged": 2}
    assert scene.costs() == [10, None, 30, None]


def test_only_new_outcomes_that_need_the_change_ask_for_a_second_run(scene):
    scene.publish(paid("stored", None, usd=20))
    scene.lab.publish("outcomes", paid("of a fixed pod", 30, hour=12), paid("of an old pod", None, hour=12, usd=40))
    decisions = scene.correct(None, rename="usd=cost", hours=(10, 13), work=False)
    assert decisions == {"send": 1, "unchanged": 1, "unread": 1}


def test_a_renamed_number_is_not_scaled_twice(scene):
    scene.publish(paid("a", 10), paid("b", None, cents=2000))
    assert scene.correct("cents=0.01", rename="cents=cost") == {"send": 1, "unchanged": 1}
    assert scene.correct("cents=0.01", rename="cents=cost") == {"done": 1, "unchanged": 1}
    assert scene.correct("cost=0.01") == {"send": 1, "unchanged": 1}
    assert scene.costs() == [0.1, 20]
