"""Reads the relay's source files from their directory."""

from operations.source_files.fields import Texts
from pipeline.flag_files.directory import read_flag_texts
from runtime.settings import Settings
from sinks.storage.paths import exists


def source_texts(settings: Settings) -> Texts:
    """Return the files in `EVIDENCE_SOURCES`; none if there is no such directory."""
    return read_flag_texts([settings.sources], may_be_empty=True) if exists(settings.sources) else {}
