"""The page of dead letters."""

from collections.abc import Sequence
from datetime import datetime

from readout.dead_letter_result import DeadLetterCount
from readout.show.web.site import render
from readout.unit_result import REASONS
from sinks.relay_losses import RelayLetter


def dead_letters_page(
    flag_key: str | None,
    counts: Sequence[DeadLetterCount],
    relayed: Sequence[RelayLetter],
    through: datetime | None,
    now: datetime,
) -> str:
    """Return the page of the workers' dead letters (`counts`) and the relay's. Without a flag, it covers all flags."""
    values = {"flag_key": flag_key, "counts": counts, "relayed": relayed, "through": through, "now": now}
    return render("dead_letters.html", "../", reasons=REASONS, **values)
