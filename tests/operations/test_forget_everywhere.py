"""A forgotten ID is in no decoded byte of the lake or of the exported tables, whatever field had it."""

import re

import pytest
from msgspec.structs import replace

from contracts.events import MODELS
from contracts.releases.steps import Split, Step
from readout.observe.release.step_readouts import keep_readout, read_kept_readout
from sinks.committing.contract_store import ContractStore
from sinks.formats import parquet, segments
from tests.support.exported_tables import Exported, forget
from tests.support.lake.searching import files_with
from tests.support.readout.releases import Play, at

pytestmark = pytest.mark.slow

ID = "ann.lee_4711"
TEXTS = dict.fromkeys(("event", "eventId", "traceId", "userRequestId"), ID)
COMMON = TEXTS | {"attributes": {"friend": ID, ID: "x"}, "segments": [ID]}
ROUTE = dict.fromkeys(("assignmentUnit", "modelRoute", "promptVersion", "retrievalProfile", "errorType", "reason"), ID)
PLANTED = {
    "exposure": COMMON | ROUTE | {"settings": {"user": ID}, "fallbackUsed": False, "assignmentUnit": "user"},
    "outcome": COMMON | {ID: 1, "evidence.calls": [{"model": ID, "errorType": ID}]},
    "guardrail": COMMON | {"guardrail": ID, "value": 1, "severity": "info"},
}
WITHOUT_FREE_TEXT = {"flagKey", "experimentKey", "variation", "timestamp", "failed", "cancelled", "confirmed"}


def test_the_id_is_planted_in_every_field():
    for kind, model in MODELS.items():
        fields = {info.alias for info in model.model_fields.values()}
        assert fields - WITHOUT_FREE_TEXT - PLANTED[kind].keys() == {"unitId"}


@pytest.mark.nightly
@pytest.mark.parametrize("has_unused_entries", [False, True], ids=["today's files", "files of format 11"])
def test_an_id_in_every_field_leaves_the_lake_and_the_tables(tmp_path, monkeypatch, has_unused_entries):
    play = Play(tmp_path / "lake")
    with monkeypatch.context() as patch:
        for module in (parquet, segments) if has_unused_entries else ():
            patch.setattr(module, "without_unused_entries", lambda rows: rows)
        for day in (1.1, 4):  # closed and open
            for kind, fields in PLANTED.items():
                play.send(f"{kind}s", day, ID, "control", **fields)
            play.call(day, "stays", "control", ran={"settings": {"user": "stays"}})
            # Their files get no row of the ID.
            play.call(day - 1, "day before", "control")
            play.send("outcomes", day, "unexposed", "control", event="done", solved=True)
        play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()
    assert exported.files_with(ID)
    assert any("/unjoined/" in name for name in files_with(play.storage, ID)) == has_unused_entries

    forget(play, ID)
    exported.run()
    assert (files_with(play.storage, ID), exported.files_with(ID)) == ([], [])
    assert files_with(play.storage, '"user": ?"stays"')

    files = play.storage.list("tables", "segments")
    forget(play, "nobody")
    assert play.storage.list("tables", "segments") == files


@pytest.mark.nightly
@pytest.mark.parametrize("customer", ["cust_4711", "c47"])
def test_a_forgotten_customer_leaves_the_steps_and_their_readouts(tmp_path, customer):
    play = Play(tmp_path, attributes=["customer_id"])
    for day, unit, variation in play.units(0, 5, 1_200):
        is_harmed = play.rng.random() < 0.2
        rate = 0.6 if variation == "control" else 0.15 if is_harmed else 0.8
        play.call(day, unit, variation, rate, ran={"attributes": {"customer_id": customer if is_harmed else "other"}})
    result = play.read()
    assert result.next_step == "exclude_segment"
    step = Step(
        flag_key="route",
        experiment_key="first",
        number=1,
        kind="stop",
        split=Split(0),
        approved_at=at(5),
        by="ada",
        version="1",
        because=f"Worse on solved for customer_id {customer}.",
    )
    log = ContractStore(play.storage).steps
    assert log.append(step, ())
    keep_readout(play.storage, step, result)
    assert customer in repr(read_kept_readout(play.storage, step))

    assert forget(play, attributes=[("customer_id", customer)]).remaining == []

    texts = [play.storage.read(name) for name in play.storage.list("steps", "step-readouts")]
    assert [text for text in texts if re.search(rf"\b{customer}\b", text.decode())] == []
    [erased] = log.read("route")
    assert replace(erased, because=step.because) == step
    kept = read_kept_readout(play.storage, step)
    assert (kept.metrics, "other" in {row.value for row in kept.segments}) == (result.metrics, True)
