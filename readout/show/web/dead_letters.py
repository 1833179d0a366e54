"""The page of dead letters."""

from collections.abc import Sequence
from datetime import datetime

from readout.dead_letter_result import DeadLetterCount
from readout.show.web.site import render
from readout.unit_result import REASONS
from sinks.relay_losses import RelayLetter


def dead_letters_page(  # noqa: PLR0913 - the parts of the page
    flag_key: str | None,
    counts: Sequence[DeadLetterCount],
    relayed: Sequence[RelayLetter],
    through: datetime | None,
    now: datetime,
    *,
    is_old: bool = False,
) -> str:
    """Return the page of the workers' dead letters (`counts`) and the relay's. Without a flag, it covers all flags.

    A count that `is_old`, because its refresh is slow or the lake is behind, is not the heading.
    """
    values = {"flag_key": flag_key, "counts": counts, "relayed": relayed, "through": through, "now": now}
    return render("dead_letters.html", "../", reasons=REASONS, is_old=is_old, **values)
