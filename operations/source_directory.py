"""Reads the relay's source files from their directory."""

from operations.source_files.fields import Texts
from pipeline.flag_files.directory import read_flag_texts
from runtime.settings import Settings


def source_texts(settings: Settings) -> Texts:
    """Return the files in `EVIDENCE_SOURCES`; none if there is no such directory."""
    return read_flag_texts([settings.sources], may_be_empty=True) if settings.sources.exists() else {}
