"""Lakes with an hour of generated traffic; a harm can begin after half an hour."""

import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from contracts.flags import Contract, load_contract
from operations.demo.traffic import HarmName, LiveTraffic, PlantedHarm
from signals.backtest import BacktestEvents, backtest, read_history
from signals.rules.kinds import detectors_of
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import Lab
from tests.support.pipeline.records import EXAMPLE

MINUTE: Final = 60_000_000
BEGIN: Final = 1_781_092_800_000_000  # 2026-06-10T12:00:00Z
HARM: Final = BEGIN + 30 * MINUTE
RATE: Final = 1.5  # events a second
TOPICS: Final = {"exposure": "exposures", "outcome": "outcomes", "guardrail": "guardrails"}

CONTRACT: Final[Contract] = load_contract(EXAMPLE, "support_answer_model_route.yaml")


@patch("operations.demo.traffic.SYNTHETIC_PREFIX", "conv_")  # as in the manual's output; an ID decides the variation
def written(root: Path, harm: HarmName | None = None, *, has_traces: bool = True) -> Path:
    """Write a lake whose last windows are still open, and return its directory."""
    live = LiveTraffic(random.Random(1), [CONTRACT], PlantedHarm(harm, HARM) if harm else None)  # noqa: S311  # made-up traffic
    storage, lab = LocalStorage(root), Lab(contracts=(CONTRACT,))
    open_lake(storage, lambda: "lake")
    for number in range(int(RATE * 3_600)):
        for message in live.messages_at(BEGIN + int(number / RATE * 1_000_000)):
            value = message.value if has_traces else message.value.replace(b'"traceId"', b'"ignored"')
            lab.publish(TOPICS[message.kind], value)
    writer = lab.writer(storage)
    for topic in lab.logs:
        lab.read(writer, topic, most=len(lab.logs[topic]) + 1, at_end=True)
    lab.checkpoint(writer, close=False)
    return root


Json = Mapping[str, Any]
DETECTORS: Final = detectors_of(CONTRACT)


def replayed(lake: Path) -> Json:
    return backtest(DETECTORS, history(lake))


def history(lake: Path) -> BacktestEvents:
    return read_history(lake, DETECTORS, CONTRACT.version, BEGIN, BEGIN + 60 * MINUTE)
