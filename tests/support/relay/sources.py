"""Reads records through a source file, without Kafka."""

import json

from operations.relay.formats import SourceDecoders
from operations.relay.publisher import encode_event
from operations.relay.sources import RelaySource
from operations.source_files.fields import read_source_file
from runtime.settings import Settings
from tests.support.pages import ROOT
from tests.support.relay.records import (
    message,
)

AT = "2026-06-07T10:15:30Z"


def source(text, **settings):
    if "\n" not in text:
        text = (ROOT / "examples" / "sources" / f"{text}.yaml").read_text()
    definition, errors = read_source_file(text, "t.yaml")
    assert errors == []
    return RelaySource("t.yaml", definition, SourceDecoders(Settings(**settings)))


def events(of, *record, **more):
    mapped = of.read(message(*record, **more))
    assert mapped.problem is None
    return [json.loads(encode_event(event.fields)) for event in mapped.events]
