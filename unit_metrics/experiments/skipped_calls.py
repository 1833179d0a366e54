"""Finds the variations that ran in the skipped days after a test, such as in a rollout that was taken back."""

from contextlib import closing
from dataclasses import replace
from typing import Final

from sinks.time_selection import TimeSelection
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.pieces import identify_files
from unit_metrics.tasks.reader import LakePart

_VARIATIONS: Final = """
    SELECT DISTINCT variation FROM source.facts WHERE flag_key = $flag_key AND epoch_us(last_exposure_at) >= $since
"""


def find_served_variations(flag: LakePart, skipped: TimeSpan) -> set[str]:
    """Return the variations with calls in a span, or soon after it. It reads only three columns of the facts."""
    selection = TimeSelection([skipped])
    facts = [file for file in flag.snapshot.during(selection).files if file.table == "facts"]

    def read() -> set[str]:
        files = replace(flag, snapshot=replace(flag.snapshot, files=facts, segments=[])).select(selection)
        parameters = {"flag_key": flag.snapshot.flag, "since": skipped.since}
        with translated_errors(flag.location), closing(files.open()) as records:
            return {name for (name,) in records.tables.execute(_VARIATIONS, parameters).fetchall()}

    if not facts:
        return set()
    return flag.store.remember(("variations", skipped.since, identify_files(facts)), read) if flag.store else read()
