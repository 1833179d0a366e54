"""Which events without an exposure need a person."""

import json

import pytest

from sinks.committing.lineage import open_lake
from tests.support.lake.auditing import audited
from tests.support.pipeline.lab import Lab, exposure, outcome


def late(event, **fields):
    return json.dumps(json.loads(outcome("u", 60, **fields)) | {"event": event}).encode()


def lab_with_late_events():
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    lab.publish("exposures", exposure("u", 0, userRequestId="r1"))
    lab.publish(
        "outcomes",
        late("thumb", userRequestId="r1"),
        late("ticket"),
        late("ai_model_call", userRequestId="r2"),
    )
    lab.publish("guardrails", late("review", guardrail="g", value=1, severity="info", userRequestId="r1"))
    writer = lab.writer()
    lab.read_all(writer)
    lab.checkpoint(writer, close=True, everything=True)
    return lab


def test_feedback_that_names_its_request_is_no_dead_letter():
    lab = lab_with_late_events()
    is_dead_letter = {row["event"]: row["is_dead_letter"] for row in lab.rows("unjoined")}
    assert is_dead_letter == {"thumb": False, "review": False, "ticket": True, "ai_model_call": True}
    assert len(lab.sent) == 2


@pytest.mark.slow
def test_the_audit_accepts_late_feedback_without_a_dead_letter():
    assert audited(lab_with_late_events()).clean
