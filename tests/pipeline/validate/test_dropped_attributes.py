"""A worker names each attribute that the lists in the flag files drop, once."""

import logging

import pytest

from contracts.flags import ContractBook
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.dropped_attributes import DroppedAttributeLog
from tests.support.pipeline.decoding import MAX_FUTURE
from tests.support.pipeline.lab import NOON, arrived, contract, unit_event

FLAG = "flag: {key: KEY, type: string, variations: {control: a, candidate: b}}\nexperiment: {key: KEY_test, LIST}"
OF_ROUTE = {"flagKey": "route", "variation": "control"}


def logged(caplog, lists, event, attributes, **fields):
    texts = (
        FLAG.replace("KEY", key).replace("LIST", line) for key, line in zip(("route", "tone"), lists, strict=False)
    )
    book = ContractBook([*map(contract, texts)])
    record = arrived(0, unit_event("ada", 1, event, attributes=attributes, **fields))
    decoded = BatchDecoder(book, 1 << 20, MAX_FUTURE).decode("outcome", "outcomes", [record], NOON)
    assert not decoded.refused
    log = DroppedAttributeLog()
    with caplog.at_level(logging.INFO):
        for _ in range(2):
            log.observe(book, "outcome", decoded.events, decoded.unit_events)
    return [(line.levelname, line.message) for line in caplog.records]


def test_a_request_without_a_flag_is_warned_of_once_with_the_line_that_keeps_it(caplog):
    attributes = {"feature": "summary", "modelRoute": "a", "plan": "pro"}
    [(level, text)] = logged(caplog, ["attributes: [plan]"], "ai_unassigned_request", attributes)
    assert level == "WARNING"
    assert "omit feature from" in text
    assert "`attributes: [plan, feature]` in the experiment of route" in text


def test_a_flags_own_list_decides_for_its_events(caplog):
    [(level, text)] = logged(caplog, ["attributes: []", "owner: us"], "feedback", {"tool": "a"}, **OF_ROUTE)
    assert (level, "`attributes: [tool]`" in text) == ("INFO", True)


@pytest.mark.parametrize(
    ("lists", "event", "attributes", "fields"),
    [
        (["attributes: [plan]", "owner: us"], "ai_unassigned_request", {"feature": "a"}, {}),
        (["attributes: [plan]", "attributes: [feature]"], "ai_unassigned_request", {"feature": "a"}, {}),
        (["attributes: [plan]"], "ai_heartbeat", {"modelRoute": "a", "promptVersion": "b", "settings": "{}"}, {}),
        (["attributes: [plan]"], "ai_tool_call", {"tool": "a", "evidence.unassigned": "true"}, {}),
        (["attributes: [plan]"], "ai_tool_call", {"tool": "a", "errorType": "b"}, OF_ROUTE),
    ],
)
def test_a_kept_attribute_is_not_named(caplog, lists, event, attributes, fields):
    assert logged(caplog, lists, event, attributes, **fields) == []
