"""A model's calls are those that `model_calls` shows under its name, on a lake that the real join writes."""

from functools import partial
from types import SimpleNamespace

import pytest

from contracts.durations import HOUR
from contracts.errors import SettingsError
from contracts.flags import ContractBook
from export.stored_calls import read_calls
from operations.correcting.changes import parse_changes, parse_model_changes
from operations.correcting.selection import OutcomeSelection
from operations.correcting.session import CorrectionSession
from runtime.settings import Settings
from tests.support.corrections import MIDNIGHT, Scene
from tests.support.exported_tables import Exported
from tests.support.pipeline.lab import contract, exposure, unit_event

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

ROUTE = "flag: {key: route, type: string, variations: {control: gpt-4.1, candidate: azure/gpt-4.1}}"
OTHER = "flag: {key: other, type: json, variations: {control: {promptVersion: a}, candidate: {promptVersion: b}}}"
DATED = "gpt-4.1-2025-04-14"
TOKENS = {"inputTokens": 1000, "outputTokens": 200}
WRONG, RIGHT = 0.018, 0.0036
PRICE = parse_model_changes("gpt-4.1", (), "input=2,output=8", "input=2,output=80")


def discount(model, factor=0.5):
    return parse_model_changes(model, [f"estimatedCost={factor}"], None, None)


class Service(Scene):
    """Calls under a flag that plans models, and under a flag that plans prompts."""

    def __init__(self, folder):
        super().__init__(folder / "lake")
        self.lab.contracts = (contract(ROUTE), contract(OTHER))
        self._exported = Exported(SimpleNamespace(root=self.root, now=30), folder / "tables")

    def call(self, unit, cost, variation="control", flag="route", event_id="{}.call", **more):
        names = {"flagKey": flag, "variation": variation, "userRequestId": unit}
        self.lab.publish("exposures", exposure(unit, 10.5, eventId=unit, modelRoute=DATED, **names))
        fields = {"event": "ai_model_call", "eventId": event_id.format(unit), "estimatedCost": cost} | TOKENS | names
        self.lab.publish("outcomes", unit_event(unit, 10.5, **fields | more))

    def bill(self, unit, cost, **tokens):
        fields = {"event": "ai_model_call", "eventId": f"{unit}#bill", "userRequestId": unit, "estimatedCost": cost}
        self.lab.publish("outcomes", unit_event(unit, 10.6, **fields | tokens))

    def change(self, changes, *, undo=False, work=True):
        if work:
            self.work()
        session = CorrectionSession(
            Settings(lake=self.root, max_future="10000d"),
            self,
            ContractBook(self.lab.contracts),
            OutcomeSelection(MIDNIGHT + 10 * HOUR, MIDNIGHT + 11 * HOUR),
            changes,
            read_calls=partial(read_calls, str(self.root)),
            is_undo=undo,
        )
        decisions = session.run(self.send).as_json(dry_run=False)["decisions"]
        return {group["decision"]: group["outcomes"] for group in decisions}

    def spend(self):
        self.work()
        self._exported.run()
        return dict(
            self._exported.ask("SELECT unit_id, round(sum(cost), 9) FROM model_calls GROUP BY ALL", "model_calls")
        )


@pytest.fixture
def service(tmp_path):
    return Service(tmp_path)


def test_a_repricing_reaches_each_form_of_call_and_can_be_repeated_and_undone(service):
    helper = {"model": "embed", "helper": True, "estimatedCost": 1}
    service.call("single", WRONG)
    service.call("single", WRONG, flag="other")
    service.call("paired by time", None, event_id="own", userRequestId=None)
    service.call("listed", 1 + WRONG, **{"evidence.calls": [helper, {"model": DATED, "estimatedCost": WRONG} | TOKENS]})
    service.call("with a fee", 0.028)
    for flag in ("route", "other"):
        service.call("at Azure", WRONG, "candidate", flag)
    unassigned = {"event": "ai_unassigned_request", "eventId": "job", "attributes": {"modelRoute": DATED}}
    service.lab.publish("outcomes", unit_event("job", 10.5, estimatedCost=WRONG, **unassigned | TOKENS))
    before = service.spend()

    assert service.change(PRICE) == {"send": 5, "unchanged": 2, "unpriced": 1}
    right = {"single": RIGHT, "paired by time": RIGHT, "listed": 1 + RIGHT, "job": RIGHT}
    assert service.spend() == before | right
    assert service.change(PRICE) == {"done": 5, "unchanged": 2, "unpriced": 1}
    assert service.change(PRICE, undo=True)["send"] == 5
    assert service.spend() == before


def test_a_call_keeps_its_bill_and_counts_once(service):
    for unit, cost in (("billed", None), ("billed without tokens", None), ("copied", WRONG), ("tied", WRONG)):
        service.call(unit, cost)
    service.call("with an embedding", None)
    service.call("unpriced by both", None)
    service.bill("billed", 0.012, **TOKENS)
    service.bill("billed without tokens", 0.012)
    service.bill("copied", WRONG, **TOKENS)
    service.bill("tied", WRONG)
    service.bill("with an embedding", 1, inputTokens=50)
    service.bill("unpriced by both", 0, **TOKENS)

    assert service.change(PRICE)["unpriced"] == 1
    assert service.spend() == {
        "billed": 0.012,
        "billed without tokens": 0.012,
        "copied": RIGHT,
        "tied": WRONG,
        "with an embedding": 1 + RIGHT,
        "unpriced by both": RIGHT,
    }


def test_each_model_is_scaled_once_and_an_undo_keeps_the_other_changes(service):
    calls = [{"model": "embed", "helper": True, "estimatedCost": 1}, {"model": DATED, "estimatedCost": WRONG} | TOKENS]
    service.call("ada", 1 + WRONG, **{"evidence.calls": calls})
    service.call("bob", None)
    service.bill("bob", 4, **TOKENS)

    for changes in (PRICE, discount("gpt-4.1"), discount("embed", 0.1), discount("gpt-4.1")):
        service.change(changes)
    assert service.spend() == {"ada": 0.1 + RIGHT / 2, "bob": 2}
    assert service.change(discount("gpt-4.1", 0.9))["scaled"] == 2
    assert service.change(parse_changes(["estimatedCost=0.5"], ()))["scaled"] == 2

    service.change(PRICE, undo=True)
    assert service.spend() == {"ada": pytest.approx(0.1 + WRONG / 2), "bob": 2}


def test_a_repricing_waits_only_for_earlier_corrections_of_its_own_model(service):
    calls = [{"model": "embed", "helper": True, "estimatedCost": 1}, {"model": DATED, "estimatedCost": WRONG} | TOKENS]
    service.call("both", 1 + WRONG, **{"evidence.calls": calls})
    service.call("first", WRONG)
    service.call("second", 1, **{"evidence.calls": calls[:1]})

    assert service.change(PRICE) == {"send": 2, "unchanged": 1}
    assert service.change(discount("embed"), work=False) == {"send": 1, "unchanged": 1, "waiting": 1}


def test_an_unknown_model_is_refused_with_the_known_names(service):
    service.call("ada", WRONG)
    with pytest.raises(SettingsError, match=r"their names in model_calls are: gpt-4\.1$"):
        service.change(discount(DATED))
