"""What can happen to a candidate from second 0 on, and the services to which it happens."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from benchmarks.error_rates.canaries.traffic import Requests, Service
from unit_metrics.kernel.requests import Ending

SERVICES: Final = {
    "5% of 2/s": Service(2, 0.05),
    "20% of 5/s": Service(5, 0.2),
    "50% of 6/s": Service(6, 0.5),
    "1% of 100/s": Service(100, 0.01),
    "100% of 5/s": Service(5, 1),
    "agents, 20% of 2/s": Service(2, 0.2, median_seconds=120),
}


@dataclass(frozen=True, slots=True)
class Scenario:
    """A change of healthy traffic."""

    change: Callable[[Requests], Requests]
    needs_control: bool = False
    """Whether only a comparison can judge it, so that it is not played in a full rollout."""
    harm_from: float = 0
    """From which second a rollback is right."""
    starts_at_zero: bool = False
    """Whether the flag has no earlier traffic."""


def _harm(share: float = 1, *, needs_control: bool = False, **values: float) -> Scenario:
    return Scenario(
        lambda all_: all_.changed(all_.is_candidate & all_.during(0) & (all_.luck < share), **values), needs_control
    )


def _scaled(requests: Requests, share: float = 1, seconds: float = 1, cost: float = 1) -> Requests:
    is_hit = requests.is_candidate & requests.during(0) & (requests.luck < share)
    return requests.changed(is_hit, seconds=seconds * requests.seconds, cost=cost * requests.cost)


def _errors(requests: Requests, candidate: tuple[float, float], control: tuple[float, float] = (0, 0)) -> Requests:
    """Let the requests of each variation fail at once between two seconds."""
    is_hit = np.where(requests.is_candidate, requests.during(*candidate), requests.during(*control))
    return requests.changed(is_hit, ending=Ending.FAILED, seconds=0.3)


def _usual(requests: Requests, ending: Ending, share: float) -> Requests:
    """Give a share of the requests of both variations an ending, at all times."""
    return replace(requests, ending=np.where(requests.luck > 1 - share, ending, requests.ending))


def _quick(requests: Requests, share: float) -> Requests:
    """Let a share of the requests of both variations have short answers, at all times."""
    scale = np.where(requests.luck > 1 - share, 0.05, 1)
    return replace(requests, seconds=scale * requests.seconds, cost=scale * requests.cost)


def _cold_cache(requests: Requests) -> Requests:
    return requests.changed(~requests.is_candidate & (requests.luck < 0.8), seconds=0.003, cost=0)


def _shared_hang(requests: Requests) -> Requests:
    return requests.changed(
        requests.during(0, 120), ending=Ending.FAILED, seconds=np.where(requests.is_candidate, 5, 90)
    )


def _breaks_at_full_rollout(requests: Requests) -> Requests:
    return _errors(replace(requests, is_candidate=requests.is_candidate | requests.during(0)), (0, np.inf))


HARMS: Final = {
    "all requests fail": _harm(ending=Ending.FAILED, seconds=0.3),
    "40% fail": _harm(0.4, ending=Ending.FAILED, seconds=0.3),
    "all time out after 30 s": _harm(ending=Ending.FAILED, seconds=30),
    "half hang for 5 minutes": _harm(0.5, ending=Ending.CANCELLED, seconds=300),
    "all fail from the first request": replace(_harm(ending=Ending.FAILED, seconds=0.3), starts_at_zero=True),
    "all fail from the step to 100%": Scenario(_breaks_at_full_rollout),
    "all answers are empty": _harm(ending=Ending.EMPTY),
    "80% are truncated": _harm(0.8, needs_control=True, ending=Ending.TRUNCATED),
    "half are refused": _harm(0.5, needs_control=True, ending=Ending.REFUSED),
    "five times slower": Scenario(lambda requests: _scaled(requests, seconds=5), needs_control=True),
    "half are ten times slower": Scenario(lambda requests: _scaled(requests, 0.5, seconds=10), needs_control=True),
    "ten times the cost": Scenario(lambda requests: _scaled(requests, cost=10), needs_control=True),
    "stays down after a shared outage": Scenario(
        lambda requests: _errors(requests, (0, np.inf), (0, 120)), needs_control=True, harm_from=120
    ),
    "all fail, and a tenth of all users cancel": Scenario(
        lambda requests: _errors(_usual(requests, Ending.CANCELLED, 0.1), (0, np.inf)), needs_control=True
    ),
    "all fail, and 90% of all users cancel": Scenario(
        lambda requests: _errors(_usual(requests, Ending.CANCELLED, 0.9), (0, np.inf)), needs_control=True
    ),
    "ten times slower, but 55% are quick": Scenario(
        lambda requests: _scaled(_quick(requests, 0.55), 0.45, seconds=10), needs_control=True
    ),
}

HARMLESS: Final = {
    "healthy": Scenario(lambda requests: requests),
    "20 s of errors": Scenario(lambda requests: _errors(requests, (0, 20))),
    "20 s of errors in both": Scenario(lambda requests: _errors(requests, (0, 20), (0, 20))),
    "20 s of refusals, with 12% in both": Scenario(
        lambda requests: _usual(requests, Ending.REFUSED, 0.12).changed(
            requests.is_candidate & requests.during(0, 20), ending=Ending.REFUSED
        )
    ),
    "both fail for 2 minutes, 10 s apart": Scenario(
        lambda requests: _errors(requests, (0, 130), (10, 120)), needs_control=True
    ),
    "both hang, control for longer": Scenario(_shared_hang, needs_control=True),
    "a third of both fail": Scenario(
        lambda requests: requests.changed(requests.during(0) & (requests.luck < 1 / 3), ending=Ending.FAILED),
        needs_control=True,
    ),
    "both are five times slower": Scenario(
        lambda requests: requests.changed(requests.during(0), seconds=5 * requests.seconds)
    ),
    "a tenth of all users cancel": Scenario(
        lambda requests: _usual(requests, Ending.CANCELLED, 0.1), needs_control=True
    ),
    "40% slower, 20% more cost": Scenario(lambda requests: _scaled(requests, seconds=1.4, cost=1.2)),
    "twice as slow and expensive": Scenario(lambda requests: _scaled(requests, seconds=2, cost=2)),
    "only control has a warm cache": Scenario(_cold_cache, needs_control=True),
}
