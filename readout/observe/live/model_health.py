"""Finds the variation that has nearly all users, and what is usual for it."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.times import to_datetime
from readout.live_result import ModelHealth, RecentActivity, UsualFigure
from signals.route_baselines import read_baselines, with_accepted_changes
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.kinds import detectors_of
from signals.rules.own_past import ALONE_SHARE
from signals.signal import HarmKind
from signals.statistics.usual import RouteBaseline
from signals.store import IssueReview
from sinks.storage import Storage

_NEWEST_REQUESTS: Final = 50

_SHOWN: Final[Mapping[HarmKind, str]] = {"unusable": "mean", "slow": "median", "expensive": "mean"}
"""Which of an hour's figures is shown. `RequestSummary` has the same for the last hour."""


def read_model_health(  # noqa: PLR0913, PLR0917 - one argument for each source
    storage: Storage,
    contract: Contract,
    activity: RecentActivity,
    reviews: Mapping[str, IssueReview],
    now: Instant,
    planned: str | None,
) -> ModelHealth | None:
    """Return the health at `now`; None if no variation has nearly all users.

    `planned` is the variation to which a release plan gives all users. It counts if the traffic shows none.
    """
    rule = next((rule for rule in detectors_of(contract) if isinstance(rule, GrossHarmDetector)), None)
    baselines: Mapping[str, RouteBaseline] = {}
    if rule:
        accepted = [(signal, ack.time) for signal, ack in reviews.values() if ack and signal.unusual]
        baselines = with_accepted_changes(read_baselines(storage, contract.flag_key), accepted)

    variation = _main_variation(activity) if activity.variations else _last_used(baselines)
    variation = variation or planned
    if variation is None or variation not in contract.variations:
        return None

    baseline = baselines.get(variation, RouteBaseline())
    figures = {}
    for kind, shown in _SHOWN.items():
        hours = [hour for hour in baseline.hours_at(now, kind) if kind in hour.figures]
        values = {to_datetime(hour.start): getattr(hour.figures[kind], shown) for hour in hours}
        if rule and (usual := baseline.usual_at(now, kind)):
            limit = rule.own_past(kind).limit(usual)
            low, typical, high = (getattr(part, shown) for part in (usual.best, usual.typical, usual.worst))
            figures[kind] = UsualFigure(low, typical, high, getattr(limit, shown), values)

    model = contract.variations[variation].model_route
    return ModelHealth(variation, model, rule.name if rule else None, figures)


def _main_variation(activity: RecentActivity) -> str | None:
    """Return the variation that has nearly all of the newest requests, so that a change of the flag shows soon."""
    counts = Counter[str]()
    for step in reversed(activity.steps):
        counts.update({name: summary.requests for name, summary in step.variations.items()})
        if counts.total() >= _NEWEST_REQUESTS:
            break

    [(name, count)] = counts.most_common(1)
    return name if count > ALONE_SHARE * counts.total() else None


def _last_used(baselines: Mapping[str, RouteBaseline]) -> str | None:
    """Return the variation of the newest summarised hour; None if that hour had several."""
    last_hours = {name: baseline.hours[-1].start for name, baseline in baselines.items() if baseline.hours}
    newest = [name for name, start in last_hours.items() if start == max(last_hours.values())]
    return newest[0] if len(newest) == 1 else None
