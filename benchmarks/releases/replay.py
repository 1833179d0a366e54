"""One release as text: its scenario, and a line for each daily readout."""

from collections.abc import Iterator
from dataclasses import fields

from benchmarks.releases.figures import grade
from benchmarks.releases.owner import Json
from benchmarks.releases.release import History, Morning


def describe(history: History) -> Iterator[str]:
    """Yield the lines of the text."""
    for field in fields(history.scenario):
        yield f"{field.name:<20}{getattr(history.scenario, field.name)}"
    margins = ", ".join(f"{name} {margin:.0%}" for name, margin in history.plan.margins.items())
    yield f"{'margins':<20}{margins}"
    yield f"{'gain':<20}{history.plan.gain:.0%}"

    yield f"\nday  {'state':<9}share  units  {'next step':<17}findings"
    yield from map(_line, history.mornings)

    yield f"\nending: {history.ending or 'undecided'}"
    for title, is_wrong in grade(history).items():
        yield f"{'wrong' if is_wrong else 'right'}: {title}"


def _line(morning: Morning) -> str:
    rollout = morning.rollout
    units = sum(morning.readout["units"].values())
    step = morning.readout["next_step"] or "–"
    findings = "; ".join(_findings(morning.readout))
    return f"{morning.day:>3}  {rollout.state:<9}{rollout.share:>5.0%}{units:>7,}  {step:<17}{findings}"


def _findings(readout: Json) -> Iterator[str]:
    for row in readout.get("metrics", ()):
        if row["relative"] is not None:
            yield f"{row['name']} {row['relative']:+.0%} {row['verdict']}"
    for proof in readout.get("proofs", ()):
        if proof["status"] != "shown":
            yield f"{proof['name']} {proof['status']}"
    for harm in readout.get("harms", ()):
        yield " ".join(filter(None, (harm["kind"], "harm", harm["metric"], harm["value"])))
