"""The flag services that can roll a flag back, one module per service. Start with `HttpService` in `base.py`."""

import re
from pathlib import Path
from typing import Final, Literal

from contracts.errors import SettingsError
from operations.respond.rollback import FlagService
from operations.respond.services.api import ApiClient
from operations.respond.services.base import HttpService
from operations.respond.services.featbit import FeatBit
from operations.respond.services.flagd import FlagdFile
from operations.respond.services.flagsmith import Flagsmith
from operations.respond.services.growthbook import GrowthBook
from operations.respond.services.launchdarkly import LaunchDarkly
from operations.respond.services.optimizely import Optimizely
from operations.respond.services.statsig import Statsig
from operations.respond.services.unleash import Unleash
from operations.respond.services.webhook import Webhook

ServiceName = Literal[
    "featbit", "flagd", "flagsmith", "growthbook", "launchdarkly", "optimizely", "statsig", "unleash", "webhook"
]

_SERVICES: Final[dict[str, type[HttpService]]] = {
    "featbit": FeatBit,
    "flagsmith": Flagsmith,
    "growthbook": GrowthBook,
    "launchdarkly": LaunchDarkly,
    "optimizely": Optimizely,
    "statsig": Statsig,
    "unleash": Unleash,
    "webhook": Webhook,
}


def flag_service(name: ServiceName, *, url: str, token: str, project: str, environment: str) -> FlagService:
    """Return the service. Raises SettingsError if something that it needs is missing."""
    if name == "flagd":
        return FlagdFile(Path(url.removeprefix("file:")))

    service = _SERVICES[name]
    url = url or service.default_url
    if not re.fullmatch(r"https?://[!-~]+", url):
        raise SettingsError(f"{name} needs --url, beginning with https:// or http://; set it")
    if service is not Webhook:
        url = re.sub("/(api|console/v1|flags/v1)$", "", url.rstrip("/"))  # request paths include these prefixes

    options = {"FLAGS_TOKEN": token, "--project": project, "--environment": environment}
    if missing := [option for option in service.needs if not options[option]]:
        raise SettingsError(f"{name} needs more settings; set {' and '.join(missing)}")

    headers = {service.token_header: service.token_prefix + token.strip()} if token else {}
    return service(
        ApiClient(url, {**service.headers, **headers}, service.retried, service.pause_s), project, environment
    )
