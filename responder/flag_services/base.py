"""The base class and shared functions of the flag services that have an HTTP API."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, ClassVar
from urllib.parse import quote

from contracts.durations import Instant
from contracts.flags import Contract
from responder.flag_services.api import ApiClient
from responder.flag_services.rollback import RollbackRefused, RollbackRequest

Json = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class HttpService(ABC):
    """A `FlagService`. Its class variables say how to call its API."""

    api: ApiClient
    project: str
    environment: str
    project_environments: Mapping[str, str] = field(default_factory=dict)
    """By project: its environment, if that differs. In FeatBit and Flagsmith, no two projects share an environment."""

    default_url: ClassVar[str] = ""
    token_header: ClassVar[str] = "Authorization"  # noqa: S105 - no secret
    token_prefix: ClassVar[str] = ""
    headers: ClassVar[Mapping[str, str]] = {}
    retried: ClassVar[frozenset[int]] = frozenset()
    pause_s: ClassVar[float] = 0.0
    """The minimum time between two requests, for the service's rate limit."""
    needs: ClassVar[tuple[str, ...]] = ("FLAGS_TOKEN", "--project", "--environment")

    @abstractmethod
    def roll_back(self, rollback: RollbackRequest) -> str:
        """Read the flag, call `rollback.authorize`, change the flag, and say what was done."""


def in_project_of[Service](contract: Contract | None, service: Service) -> Service:
    """Return the client for the project that a flag file names. All projects share the token and the rate limit."""
    if not isinstance(service, HttpService):
        return service
    project = (contract.flag.project if contract else None) or service.project
    environment = service.project_environments.get(project, service.environment)
    return replace(service, project=project, environment=environment)


def check_environment(environment: str, known: Collection[str]) -> None:
    """Raise RollbackRefused unless the flag has the environment."""
    if environment not in known:
        raise RollbackRefused(f"the flag has no environment {environment}; set --environment to {' or '.join(known)}")


def find_target(rollback: RollbackRequest, variations: Sequence[Json], service: str) -> Json:
    """Return the rollback target among the service's variations. A match by name wins over a match by value."""
    matching = [
        variation for variation in variations if rollback.is_target(variation.get("name"), variation.get("value"))
    ]
    if not matching:
        raise RollbackRefused(
            f"the flag has no variation {rollback.target} in {service}; give one of its variations this name"
        )
    return max(matching, key=lambda variation: variation.get("name") == rollback.target)


def find_harmful(rollback: RollbackRequest, variations: Sequence[Json], service: str) -> list[Json]:
    """Return the variations to stop serving.

    If the flag has only the rollback target and one other variation, that variation is returned whatever its name is.
    """
    target = find_target(rollback, variations, service)
    others = [variation for variation in variations if variation is not target]
    harmful = [variation for variation in others if rollback.is_harmful(variation.get("name"), variation.get("value"))]
    if not harmful and len(others) > 1:
        name = rollback.signal.variation or "that is a candidate"
        raise RollbackRefused(f"the flag has no variation {name} in {service}; use the names of the flag file")
    return harmful or others


def url_path(template: str, *names: object) -> str:
    """Fill each `{}` of a path template with a URL-escaped name."""
    return template.format(*(quote(str(name), safe="") for name in names))


def parse_timestamp(text: str) -> Instant:
    """Return an ISO 8601 time. A time without a zone is UTC."""
    time = datetime.fromisoformat(text)
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1_000_000)
