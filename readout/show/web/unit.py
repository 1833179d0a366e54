"""The page of one unit."""

from datetime import UTC, datetime

from readout.show import unit_words as words
from readout.show.web.site import render
from readout.unit_result import PathOfUnit


def unit_page(path: PathOfUnit, trace_url: str | None = None, *, is_preview: bool = False) -> str:
    """Return the page of a unit's records, windows and metrics. `trace_url` is the pattern for links to traces.

    A preview does not know yet how the unit counts, and links to the page that does.
    """
    now = datetime.now(UTC)
    return render("unit.html", "./", path=path, words=words, trace_url=trace_url, is_preview=is_preview, now=now)
