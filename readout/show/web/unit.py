"""The page of one unit."""

from readout.observe.unit.path import read_unit_path
from readout.show import unit_words as words
from readout.show.web.site import render


def unit_page(lake: str, unit_id: str, trace_url: str | None = None) -> str:
    """Return the page; `trace_url` is the pattern for links to traces. Raises what `read_unit_path` raises."""
    return render("unit.html", "./", path=read_unit_path(lake, unit_id), words=words, trace_url=trace_url)
