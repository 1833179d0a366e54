"""Simulates a live release for `evidence dev --traffic`: healthy requests, then an outage of the candidates.

With a release plan, the outage waits for the A/B test and ends with the rollback, so that the release can restart.
"""

import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.releases.plan import SHARE_DIGITS
from operations.demo.traffic import AnswerQuality, EventFactory, encode
from operations.publishing import SyntheticMessage

HEALTHY_S: Final = 45
HEALTHY_TEST_S: Final = 15
"""With a release plan: how long the A/B test runs before the outage."""

_REQUESTS_PER_S: Final = 20
_INTERNAL_SHARE: Final = 0.1
_CANDIDATE: Final = AnswerQuality(easy_resolved=0.95, latency_ms=1_200, cost=0.010)


class SampleRelease:
    """A service whose flag is in a flagd file of its own, so that the responder can really change it."""

    def __init__(self, contract: Contract, flagd_file: Path) -> None:
        """Write the flagd file. Without a release plan it has the flag file's split; with a plan it serves control."""
        self._contract = contract
        self.flagd_file = flagd_file
        self._events = EventFactory(random.Random(), contract, _CANDIDATE)  # noqa: S311 - synthetic
        flag: dict[str, object] = {
            "state": "ENABLED",
            "variants": {name: name for name in contract.variations},
            "defaultVariant": self._control,
        }
        if contract.plan is None:
            weights = [[name, round(100 * share)] for name, share in self._events.allocation.items()]
            flag["targeting"] = {"fractional": weights}
        flagd_file.write_text(json.dumps({"flags": {contract.flag_key: flag}}), encoding="utf-8")

    def play(
        self, clock: Callable[[], Instant], stop: threading.Event, show: Callable[[str], None]
    ) -> Iterator[SyntheticMessage]:
        """Yield the messages in real time, until stopped."""
        for number, is_outage in enumerate(self._outage_schedule(show)):
            if stop.wait(1 / _REQUESTS_PER_S):
                return
            yield from self.request(f"sample_{number}", clock(), is_outage=is_outage)

    def request(self, unit: str, now: Instant, *, is_outage: bool) -> Iterator[SyntheticMessage]:
        """Yield the messages of one request of a new unit."""

        def message(kind: str, body: dict[str, Any]) -> SyntheticMessage:
            return SyntheticMessage(kind, unit.encode(), encode(body), now // 1_000)

        attributes = self._events.exposure(unit, self._control, now)["attributes"] | self._internal_attribute(unit)
        variation = self._evaluate_flag(unit, attributes)
        has_failed = is_outage and variation in self._contract.candidates
        exposure = self._events.exposure(unit, variation, now)
        yield message("exposure", exposure | {"attributes": attributes, "failed": has_failed})
        if not has_failed:
            for outcome in self._events.all_outcomes(unit, variation, now):
                yield message("outcome", outcome)

    def _outage_schedule(self, show: Callable[[str], None]) -> Iterator[bool]:
        """Yield for each request whether the candidates are down."""
        candidates = " and ".join(self._contract.candidates)
        if self._contract.plan is None:
            show(f"Playing {_REQUESTS_PER_S} requests per second. An outage begins in {HEALTHY_S} s.")
            yield from itertools.repeat(False, HEALTHY_S * _REQUESTS_PER_S)  # noqa: FBT003 - a value
        else:
            show(
                f"Playing {_REQUESTS_PER_S} requests per second. An outage begins {HEALTHY_TEST_S} s into the A/B test."
            )
            while self._candidate_share() < self._test_share:
                yield False
            yield from itertools.repeat(False, HEALTHY_TEST_S * _REQUESTS_PER_S)  # noqa: FBT003 - a value

        show(f"The outage begins: every request of {candidates} now fails.")
        # With a release plan, the outage ends with the rollback. Without a plan, it never ends.
        while self._contract.plan is None or self._candidate_share() > 0:
            yield True
        show(f"The outage is over: {candidates} is repaired, and works again once you restart the release.")
        yield from itertools.repeat(False)  # noqa: FBT003 - a value

    @property
    def _control(self) -> str:
        return self._contract.control or next(iter(self._contract.variations))

    @property
    def _test_share(self) -> float:
        """The candidates' share of the units during the A/B test."""
        return round(1 - self._events.allocation[self._control], SHARE_DIGITS)

    def _internal_attribute(self, unit: str) -> dict[str, str | None]:
        """Return the attribute that marks an internal user, for one unit in ten; otherwise an empty dict."""
        internal = self._contract.plan.internal_users if self._contract.plan else ()
        is_internal = random.Random(f"internal {unit}").random() < _INTERNAL_SHARE  # noqa: S311 - synthetic
        return {segment.attribute: segment.value for segment in internal[:1] if is_internal}

    def _candidate_share(self) -> float:
        """Return the share of ordinary users to whom the flagd file now serves a candidate."""
        weights = self._weights({})
        candidate_weight = sum(weight for name, weight in weights if name != self._control)
        return candidate_weight / sum(weight for _, weight in weights)

    def _evaluate_flag(self, unit: str, attributes: Mapping[str, str]) -> str:
        """Return the variation that the flagd file now gives a unit. The same split always gives the same result."""
        names, weights = zip(*self._weights(attributes), strict=True)
        return str(random.Random(f"bucket {unit}").choices(names, weights)[0])  # noqa: S311 - an assignment

    def _weights(self, attributes: Mapping[str, str]) -> list[tuple[str, int]]:
        """Return the variations, with weights, that the flagd file serves to a user with these attributes.

        It understands only the targeting that the responder writes: rules by attribute, and then a split.
        """
        flag = json.loads(self.flagd_file.read_bytes())["flags"][self._contract.flag_key]
        targeting = flag.get("targeting") or {"fractional": [[flag["defaultVariant"], 1]]}
        # `if` has the form [condition, variation, …, split]. Without rules, the targeting is just the split.
        *rules, split = targeting.get("if", [targeting])
        for condition, variation in zip(rules[::2], rules[1::2], strict=True):
            variable, values = condition["in"]
            if attributes.get(variable["var"]) in values:
                return [(variation, 1)]
        buckets = [bucket for bucket in split["fractional"] if isinstance(bucket, list)]  # a later release adds a seed
        return [(name, weight) for name, weight in buckets]
