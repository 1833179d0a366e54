"""The ordinary services of `benchmarks.laws`, with each change that a law makes to them."""

import json
from collections.abc import Iterator
from pathlib import Path

from benchmarks.laws import decisions
from benchmarks.laws.laws import LAWS, decision_of
from benchmarks.laws.services import DAYS, Service
from benchmarks.versions.differences import Results
from benchmarks.versions.installation import Installation


def compare_services(earlier: Installation, seeds: range) -> Iterator[Results]:
    """Yield both versions' decisions about these services, and whether each follows its law."""
    for service in map(Service.draw, seeds):
        demands = [(name, demand) for name, law in LAWS.items() for demand in law(service)]
        lines = _decide_in(earlier, [demand.service for _, demand in demands])
        for (law, demand), line in zip(demands, lines, strict=True):
            both = decisions.Decision(**json.loads(line)), decision_of(demand.service)
            before, after = (decision._asdict() | {"follows_law": demand.is_met(decision)} for decision in both)
            yield Results(f"service {service}, {law}: {demand.change}", "decision", before, after)


def _decide_in(earlier: Installation, services: list[Service]) -> list[str]:
    """Return a line of JSON with the earlier version's decision for each service."""
    lines = []
    for service in services:
        events = [event._replace(value=event.value.decode()) for event in service.events()]
        lines.append(json.dumps([service.flag_file(), events, DAYS]))
    return earlier.run(Path(decisions.__file__), "\n".join(lines).encode()).decode().splitlines()
