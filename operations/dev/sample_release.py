"""Simulates a live release for `evidence dev --traffic`: healthy requests, then an outage of the candidates."""

import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from contracts.flags import Contract
from operations.demo.traffic import AnswerQuality, EventFactory, SyntheticMessage, encode

HEALTHY_S: Final = 45
_REQUESTS_PER_S: Final = 10
_CANDIDATE: Final = AnswerQuality(easy_resolved=0.85, latency_ms=1_200, cost=0.012)


class SampleRelease:
    """A service whose flag is in a flagd file of its own, so that the responder can really roll it back."""

    def __init__(self, contract: Contract, flagd_file: Path) -> None:
        self._contract = contract
        self.flagd_file = flagd_file
        self._events = EventFactory(random.Random(), contract, _CANDIDATE)  # noqa: S311 - synthetic
        flag = {
            "state": "ENABLED",
            "variants": {name: name for name in contract.variations},
            "defaultVariant": contract.control or next(iter(contract.variations)),
            "targeting": {
                "fractional": [[name, round(100 * share)] for name, share in self._events.allocation.items()]
            },
        }
        flagd_file.write_text(json.dumps({"flags": {contract.flag_key: flag}}), encoding="utf-8")

    def play(
        self, clock: Callable[[], int], stop: threading.Event, show: Callable[[str], None]
    ) -> Iterator[SyntheticMessage]:
        """Yield the messages in real time, until stopped."""
        show(f"Playing {_REQUESTS_PER_S} requests per second. An outage begins in {HEALTHY_S} s.")
        first_broken = HEALTHY_S * _REQUESTS_PER_S
        for number in itertools.count():
            if stop.wait(1 / _REQUESTS_PER_S):
                return
            if number == first_broken:
                show(f"The outage begins: every request of {' and '.join(self._contract.candidates)} now fails.")
            yield from self.request(f"sample_{number}", clock(), is_outage=number >= first_broken)

    def request(self, unit: str, now: int, *, is_outage: bool) -> Iterator[SyntheticMessage]:
        """Yield the messages of one request of a new unit."""

        def message(kind: str, body: dict[str, Any]) -> SyntheticMessage:
            return SyntheticMessage(kind, unit.encode(), encode(body), now // 1_000)

        variation = self._evaluate_flag(unit)
        has_failed = is_outage and variation in self._contract.candidates
        yield message("exposure", self._events.exposure(unit, variation, now) | {"failed": has_failed})
        if not has_failed:
            for outcome in self._events.all_outcomes(unit, variation, now):
                yield message("outcome", outcome)

    def _evaluate_flag(self, unit: str) -> str:
        flag = json.loads(self.flagd_file.read_bytes())["flags"][self._contract.flag_key]
        names, weights = zip(*flag.get("targeting", {}).get("fractional", [(flag["defaultVariant"], 1)]), strict=True)
        return str(random.Random(unit).choices(names, weights)[0])  # noqa: S311 - an assignment, not a secret
