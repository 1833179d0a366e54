"""Half an emoji, which JavaScript writes for a text that was cut, does not lose its event."""

import json
from base64 import b64encode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.wire.surrogates import replace_half_pairs
from pipeline.validate.validator import extract_names
from tests.support.pipeline.decoding import decode, row
from tests.support.pipeline.lab import arrived
from tests.support.pipeline.records import CONTRACT

EVENT = {"event": "done", "flagKey": CONTRACT.flag_key, "unitId": "u", "variation": "control", "solved": True}
CUT = EVENT | {"comment": "Useless \ud83d", "attributes": {"name": "\ude00 Jo \U0001f600"}}
CLOUD = {"specversion": "1.0", "id": "1", "source": "s", "type": "t"}


@given(st.lists(st.sampled_from(["\ud83d", "\ude00", "\\", "ud83d", "a", '"'])).map("".join))
def test_only_unpaired_surrogates_are_replaced(text):
    as_javascript_encodes_it = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    assert json.loads(replace_half_pairs(json.dumps(text).encode())) == as_javascript_encodes_it


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(json.dumps(CUT).encode(), id="plain"),
        pytest.param(json.dumps(CUT).replace("ud83d", "uD83D").encode(), id="capitals"),
        pytest.param(b"\0\0\0\0\7" + json.dumps(CUT).encode(), id="with a schema ID"),
        pytest.param(json.dumps(CLOUD | {"data": CUT}).encode(), id="CloudEvent"),
        pytest.param(
            json.dumps(CLOUD | {"data_base64": b64encode(json.dumps(CUT).encode()).decode()}).encode(), id="base64"
        ),
    ],
)
def test_an_event_with_half_an_emoji_counts(value):
    decoded = decode("outcome", arrived(0, value), arrived(1, value))
    assert decoded.odd_fields.keys() == {0, 1}  # so the audit knows that earlier versions refused them
    event = row(decoded._replace(events=decoded.events[1:]))
    assert (event["values"], event["attributes"]) == ({"solved": 1}, {"name": "\ufffd Jo \U0001f600"})


def test_a_record_that_is_refused_for_another_reason_names_its_flag():
    assert extract_names(arrived(0, json.dumps(CUT | {"event": None}).encode())).flag == CONTRACT.flag_key
