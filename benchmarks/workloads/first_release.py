"""What a new user runs: the flag file of `evidence init --canary 5%` in its A/B test, and the clients' events."""

import random
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from benchmarks.workloads.stream import PLAIN, VARIATIONS, Stream
from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import format_time
from operations.dev.starter import StarterFlag
from operations.publishing import SyntheticMessage
from responder.release.approvals import new_step
from sinks.committing.contract_store import ContractStore
from sinks.storage import LocalStorage

FLAG_KEY: Final = "chat"
MODELS: Final = ("gpt-4o", "gpt-4.1")
_ROUTE: Final = {"assignmentUnit": "user", "promptVersion": "none", "retrievalProfile": "none", "fallbackUsed": False}
_USABLE: Final = {"modelCalls": 1, "refused": False, "filtered": False, "truncated": False, "empty": False}


def flag_file(further_rules: str = "") -> Stream:
    """Return a stream without events, which gives `Testbed.prepare` the flag file."""
    text = _starter().text.replace("  rollbackWhen:\n", f"  rollbackWhen:\n{further_rules}")
    return Stream(PLAIN, 0, {"chat.yaml": text})


def begin_test(lake: Path, age: timedelta = timedelta(weeks=2)) -> None:
    """Record in a new lake that the A/B test began this long ago, before all events of a benchmark."""
    began = datetime.now(UTC) - age
    flag = PlannedFlag(_starter())
    step = new_step(flag, "ab", flag.split_of("ab"), began, by="ada")
    ContractStore(LocalStorage(lake)).steps.append(step.settled("verified", began, ""), ())


def request(user: int, ms: int, rng: random.Random) -> Iterator[SyntheticMessage]:
    """Yield the events of a request that ends at a time in ms. A third of the requests report whether they helped."""
    request_id = rng.randbytes(16).hex()
    size = rng.lognormvariate(0, 0.6)
    end = ms * 1_000

    exposure = {"event": "ai_model_route_exposure", "eventId": request_id, "modelRoute": MODELS[user % 2]}
    yield _message("exposure", user, end - round(size * 1e6), exposure | _ROUTE)

    call = {"event": "ai_model_call", "eventId": f"{request_id}.call", "latencyMs": round(size * 1_000, 3)}
    usage = {"inputTokens": 400, "outputTokens": round(size * 150), "estimatedCost": round(size / 400, 6)}
    yield _message("outcome", user, end, call | usage | _USABLE)

    if rng.random() < 1 / 3:
        outcome = {"event": "task_done", "eventId": rng.randbytes(16).hex(), "solved": rng.random() < 0.6}
        yield _message("outcome", user, end + 100, outcome)


def _message(kind: str, user: int, event_time: int, fields: dict[str, Any]) -> SyntheticMessage:
    unit = f"user_{user:08}"
    assignment = {"flagKey": FLAG_KEY, "unitId": unit, "variation": VARIATIONS[user % 2]}
    event = fields | assignment | {"timestamp": format_time(event_time, "microseconds")}
    return SyntheticMessage(kind, unit.encode(), msgspec.json.encode(event), 0)


@cache
def _starter() -> Contract:
    with TemporaryDirectory() as directory:
        flag = StarterFlag(FLAG_KEY, *MODELS, plan={"canary": "5%", "test": "28d"})
        return flag.save(Path(directory), datetime.now(UTC))
