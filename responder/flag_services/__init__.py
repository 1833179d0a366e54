"""The flag services that can roll a flag back, one module per service. Start with `HttpService` in `base.py`."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Literal, get_args

from contracts.errors import SettingsError
from responder.flag_services.api import ApiClient
from responder.flag_services.base import HttpService
from responder.flag_services.featbit import FeatBit
from responder.flag_services.flagd import FlagdFile
from responder.flag_services.flagsmith import Flagsmith
from responder.flag_services.growthbook import GrowthBook
from responder.flag_services.launchdarkly import LaunchDarkly
from responder.flag_services.optimizely import Optimizely
from responder.flag_services.rollback import FlagService
from responder.flag_services.statsig import Statsig
from responder.flag_services.unleash import Unleash
from responder.flag_services.webhook import Webhook

ServiceName = Literal[
    "featbit", "flagd", "flagsmith", "growthbook", "launchdarkly", "optimizely", "statsig", "unleash", "webhook"
]
"""The one list of flag services. For a new name, mypy asks for a case below, and tests for its double and its docs."""

SERVICE_NAMES: Final[tuple[ServiceName, ...]] = get_args(ServiceName)


def flag_service(  # noqa: C901, PLR0913 - a case for each service
    name: ServiceName,
    *,
    url: str,
    token: str,
    project: str,
    environment: str,
    project_environments: Mapping[str, str] | None = None,
) -> FlagService:
    """Return the client of the named flag service. Raises SettingsError if a setting that it needs is missing."""
    service: type[HttpService]
    match name:
        case "flagd":
            return FlagdFile(Path(url.removeprefix("file:")))
        case "featbit":
            service = FeatBit
        case "flagsmith":
            service = Flagsmith
        case "growthbook":
            service = GrowthBook
        case "launchdarkly":
            service = LaunchDarkly
        case "optimizely":
            service = Optimizely
        case "statsig":
            service = Statsig
        case "unleash":
            service = Unleash
        case "webhook":
            service = Webhook

    url = _base_url(name, service, url)
    options = {"FLAGS_TOKEN": token, "--project": project, "--environment": environment}
    if missing := [option for option in service.needs if not options[option]]:
        raise SettingsError(f"{name} needs more settings; set {' and '.join(missing)}")

    token_header = {service.token_header: service.token_prefix + token.strip()} if token else {}
    api = ApiClient(url, {**service.headers, **token_header}, service.retried, service.pause_s)
    return service(api, project, environment, project_environments or {})


def _base_url(name: ServiceName, service: type[HttpService], url: str) -> str:
    """Return the URL to which request paths are appended: `--url`, or else the service's default."""
    url = url or service.default_url
    if not re.fullmatch(r"https?://[!-~]+", url):
        raise SettingsError(f"{name} needs --url, beginning with https:// or http://; set it")
    if service is Webhook:
        return url
    return re.sub("/(api|console/v1|flags/v1)$", "", url.rstrip("/"))  # request paths include these prefixes
