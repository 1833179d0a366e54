"""The sentences in a unit's result that say why it does not count in the readout, or with which caveats it counts."""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Final

from contracts.flag_files.exclusions import Exclusion
from contracts.text.formatting import with_article
from readout.format import capitalize_first, day, join_names, moment
from readout.unit_result import REASONS, RecordOfUnit, UnitWindow

NO_FLAG: Final = "its records name no flag that the lake knows"

CAVEATS: Final[Mapping[str, str]] = {
    "fallback": "a fallback ran in place of the assigned route",
    "route_drift": "the route that ran differs from the flag file",
    "crossover": "it was exposed to another variation later",
    "variation_mismatch": "a record names a variation that it was not exposed to, and is not in the metrics",
}
"""The caveat for each incident, by its column in the entries."""

OUTAGE: Final = "its records from an outage are left out, with the outcomes of calls made during the outage"

OUTSIDE: Final = "its feedback on requests outside this flag is left out"

NOT_COMPARED: Final = "it entered while only one of the compared variations got new units"


def caveats(
    incidents: Sequence[str], variation: str, *, has_outcome: bool, is_open: bool, events_since: datetime | None
) -> str:
    """Say what is special about a unit that counts: its incidents, deleted records, or a missing outcome.

    The text is often empty. `events_since` is given only if the unit's events were deleted, and is the time from which
    the lake has events.
    """
    sentences = [f"{capitalize_first(join_names(incidents))}. It counts all the same."] if incidents else []
    if events_since:
        deleted = day(events_since)
        sentences.append(f"Its records are not here: records from before {deleted} were deleted because of their age.")
    elif not has_outcome:
        sentences.append(f"Its window of {variation} has no outcome{' so far' if is_open else ''}.")
    return " ".join(sentences)


def as_other_unit(attribute: str, assigned_id: str, entered_at: datetime) -> str:
    """Say how a customer, or another unit that an attribute names, counts."""
    return (
        f"It counts once as {with_article(attribute)}, for the metrics below. It entered with {assigned_id} on "
        f"{moment(entered_at)} UTC."
    )


def explain_exclusion(exclusions: Sequence[Exclusion], missing_segment: str | None) -> str:
    """Name the exclusions that a unit matches, and the eligible segment if the unit is not in it."""
    reasons = []
    if exclusions:
        noun = "segment" if len(exclusions) == 1 else "segments"
        reasons.append(f"in the excluded {noun} {join_names(map(_segment_name, exclusions))}")
    if missing_segment:
        reasons.append(f"not in the eligible segment {missing_segment}")
    return f"it is {', and '.join(reasons)}"


def explain_not_counted(
    windows: Sequence[UnitWindow],
    records: Sequence[RecordOfUnit],
    reason_at: Callable[[datetime], str],
    *,
    has_segments: bool,
) -> str:
    """Say why a unit does not count in the readout, if no exclusion is known to apply.

    Its fact was deleted, it is another kind of unit, it entered at the wrong time, or it has no valid exposure.
    `reason_at` says why an exposure at a given time does not count. `has_segments` is false if only facts are left,
    which do not keep segments.
    """
    exposures = [record for record in records if record.kind == "exposure" and record.reason != "rerouted"]
    was_joined = bool(exposures) and exposures[0].fate == "joined"
    if was_joined and not windows:  # a joined exposure had a window
        return "its fact was deleted because of its age"

    marks = windows[-1].marks if windows else ()
    if "excluded_unit" in marks and not has_segments:
        return "it was in an excluded segment, or not in the eligible segment; the lake no longer has its segments"
    if "assignment_unit_mismatch" in marks:
        return "its exposure names another kind of unit than the flag file"

    exposure_times = [record.time for record in exposures if record.fate != "refused"]
    exposure_times += [window.start for window in windows]
    if exposure_times:
        return reason_at(max(exposure_times))
    if exposures:
        refusal = REASONS.get(exposures[0].reason or "", "is not decided yet")
        return f"its exposure {refusal}"
    return "it has no exposure, so no variation is known to have run"


def _segment_name(exclusion: Exclusion) -> str:
    """Return a segment as the readout names it, such as `staff`, `plan=enterprise` or `plan=(none)`."""
    if isinstance(exclusion, str):
        return exclusion
    return f"{exclusion.attribute}={'(none)' if exclusion.value is None else exclusion.value}"
