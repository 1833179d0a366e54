"""The doctor counts feedback that names no known request."""

from uuid import NAMESPACE_URL, uuid5

import pytest

from contracts.events import UNASSIGNED_EVENT
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from tests.support.doctor_traffic import examined, healthy, topics_of


def traffic(form):
    """Name each unit's requests by a UUID, which outcomes have in the given form."""
    for sent in healthy(units=200):
        request_id = uuid5(NAMESPACE_URL, sent.unit)
        yield sent.with_body(userRequestId=form(request_id) if sent.kind == "outcome" else request_id.hex)


@pytest.mark.parametrize(("form", "count"), [(lambda request_id: request_id.hex, 0), (str, 1)], ids=["same", "dashes"])
def test_feedback_must_have_the_id_of_an_exposure(form, count):
    findings = [each for each in examined(topics_of(traffic(form))).findings if each.id == "feedback_without_request"]
    assert len(findings) == count
    assert all(": all " in finding.details[0].seen for finding in findings)


@pytest.mark.parametrize(("is_published", "count"), [(True, 0), (False, 1)], ids=["known", "unknown"])
def test_a_request_without_a_variation_is_no_feedback_but_feedback_may_name_it(is_published, count):
    sent = [*traffic(lambda request_id: request_id.hex)]
    for outcome in [each for each in sent if each.kind == "outcome"]:
        names = {"unitId": outcome.unit, "userRequestId": "summary"}
        sent.append(outcome.but(body=names | {"event": "survey"}))
        sent.append(outcome.but(body=names | {"event": "thumbs", "attributes": {UNASSIGNED_ATTRIBUTE: "true"}}))
        if is_published:
            sent.append(outcome.but(body=names | {"event": UNASSIGNED_EVENT}))

    findings = [each for each in examined(topics_of(sent)).findings if each.id == "feedback_without_request"]
    assert [detail.seen.partition(":")[0] for finding in findings for detail in finding.details] == ["survey"] * count
