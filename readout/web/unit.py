"""The page of one unit."""

from readout.unit import words
from readout.unit.path import path_of
from readout.web.site import render


def unit_page(lake: str, unit_id: str, trace_url: str | None = None) -> str:
    """Return the page, with links to traces if there is a pattern for their address. Raises what `path_of` raises."""
    return render("unit.html", "./", path=path_of(lake, unit_id), words=words, trace_url=trace_url)
