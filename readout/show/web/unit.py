"""The page of one unit."""

from readout.show import unit_words as words
from readout.show.web.site import render
from readout.unit_result import PathOfUnit


def unit_page(path: PathOfUnit, trace_url: str | None = None) -> str:
    """Return the page of a unit's records, windows and metrics. `trace_url` is the pattern for links to traces."""
    return render("unit.html", "./", path=path, words=words, trace_url=trace_url)
