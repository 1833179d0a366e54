"""Tells the owner which retired variations can leave the flag file."""

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

from contracts.releases.planned_flags import PlannedFlag
from readout.format import join_names


def describe_removable(flag: PlannedFlag, still_served: Collection[str], now: datetime) -> Iterator[str]:
    """Yield a sentence about the retired variations that nobody gets, and whose last metric windows have ended.

    Workers refuse an outcome that names an unknown variation. So with a window of 28 days, a variation stays for 28
    days after the first step of the release that followed its own.
    """
    window = timedelta(microseconds=flag.file.window.maximum)
    in_use = {flag.control, flag.candidate, flag.rollback_target, *still_served}
    for step in reversed(flag.records):
        in_use |= {step.control, step.candidate}
        if step.approved_at < now - window:
            break

    retired = [name for name in flag.file.variations if name in flag.file.flag.retired]
    removable = [name for name in retired if name not in in_use]
    staying = [name for name in retired if name in in_use]
    if removable:
        is_majority = 0 < len(staying) < len(removable)
        names = f"all retired variations except {join_names(staying)}" if is_majority else join_names(removable)
        yield (
            f"You can delete {names} from variations and retired, if the flag serves them to nobody. "
            "Past readouts stay as they are."
        )
