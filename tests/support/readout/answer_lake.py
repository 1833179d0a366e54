"""The A/B test that the manual's page on the readout shows: the flag of `evidence init`, ten days into its test."""

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import numpy as np

from contracts.flags import Contract, load_contract
from tests.support.pages import docs, exchanges
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import joined

_DAYS: Final = 10
_USERS: Final = 4_000
_VARIATIONS: Final = {  # model, share solved, typical latency in ms, typical cost
    "v1": ("gpt-4o", 0.65, 1_500, 0.0034),
    "v2": ("gpt-4.1", 0.72, 1_500, 0.0039),
}


def flag_file() -> str:
    """Return the flag file of `evidence init`, as the manual shows it."""
    _, (_, shown), _ = exchanges("", docs("flag-files"))
    return shown


def flag_in_its_test(start: datetime) -> Contract:
    """Return that flag, with an A/B test that began at `start` in place of its release plan."""
    states = f"states: [{{state: ab, from: {start:%Y-%m-%dT%H:%M:%SZ}}}]"
    return load_contract(re.sub(r"release: .*", states, flag_file()), "answer.yaml")


def write_lake(root: Path) -> Path:
    """Write a lake in which the flag's release plan has been in its A/B test for ten days."""
    start = datetime.now(UTC) - timedelta(days=_DAYS)
    lab = Lab(contracts=(flag_in_its_test(start),))
    for topic, event in _events(start):
        lab.publish(topic, json.dumps(event).encode())
    return joined(root, lab)


def _events(start: datetime) -> Iterator[tuple[str, dict[str, object]]]:
    rng = np.random.default_rng(1)
    for number in range(_USERS):
        variation = str(rng.choice(list(_VARIATIONS)))
        model, solved, latency_ms, cost = _VARIATIONS[variation]
        time = start + timedelta(days=_DAYS * number / _USERS)
        user = {"flagKey": "answer", "unitId": f"user_{number}", "variation": variation, "timestamp": time.isoformat()}
        call = {"latencyMs": round(latency_ms * rng.lognormal(0, 0.3)), "estimatedCost": cost * rng.lognormal(0, 0.7)}

        yield "exposures", user | {"event": "ai_exposure", "assignmentUnit": "user", "modelRoute": model}
        yield "outcomes", user | {"event": "ai_model_call"} | call
        yield "outcomes", user | {"event": "task_done", "solved": bool(rng.random() < solved)}
