"""Opens and closes alerts in PagerDuty, Opsgenie or Jira Service Management, through their plugins of Apprise.

An alert's key follows from its name, so any responder can close the alert, also after a restart.
"""

# ruff: noqa: ANN401 - Apprise is an extra, so its types cannot be named

import hashlib
import sys
from functools import partial
from typing import Any, Final

from responder.notifications.failures import note_error, note_status

_LOWEST_PRIORITY: Final = 5
_BATCH_SIZE: Final = 50


class PagerDuty:
    """Sets the plugin's attributes for each call, so use it from one thread at a time."""

    def __init__(self, plugin: Any, deployment: str) -> None:
        self._plugin = plugin
        self._key_of = partial(_alert_key, plugin.dedup, deployment)

    def select(self, alert: str, *, is_urgent: bool) -> None:  # noqa: ARG002 - the message's type sets the severity
        """Let the plugin's next message open the alert, or update it."""
        self._plugin.dedup = self._key_of(alert)
        self._plugin.action = "trigger"

    def close(self, alert: str) -> bool:
        self._plugin.dedup = self._key_of(alert)
        self._plugin.action = "resolve"
        return bool(self._plugin.send(body=""))


class Opsgenie:
    """Sets the plugin's attributes for each call, so use it from one thread at a time. Jira has the same API."""

    def __init__(self, plugin: Any, deployment: str) -> None:
        self._plugin = plugin
        self._key_of = partial(_alert_key, plugin.alias, deployment)
        self._priority = plugin.priority
        addresses = getattr(sys.modules[plugin.__module__], f"{plugin.secure_protocol.upper()}_API_LOOKUP")
        self._url = addresses[plugin.region_name]
        plugin.action = "new"
        plugin.batch_size = _BATCH_SIZE  # one request per recipient would page only the first, since they share a key

    def select(self, alert: str, *, is_urgent: bool) -> None:
        """Let the plugin's next message open the alert, or update it."""
        self._plugin.alias = self._key_of(alert)
        self._plugin.priority = self._priority if is_urgent else _LOWEST_PRIORITY

    def close(self, alert: str) -> bool:
        """Close the alert by its key. The plugin itself closes only the alerts that its process has opened."""
        import requests  # noqa: PLC0415 - an extra

        try:
            response = requests.post(
                f"{self._url}/{self._key_of(alert)}/close",
                params={"identifierType": "alias"},
                json={},
                headers={"Authorization": f"GenieKey {self._plugin.apikey}"},
                verify=self._plugin.verify_certificate,
                timeout=self._plugin.request_timeout,
            )
        except requests.RequestException as error:
            note_error(error)
            return False
        if not response.ok:
            note_status(response.status_code)
        return response.ok


def pager_of(plugin: Any, deployment: str) -> PagerDuty | Opsgenie | None:
    """Return the pager of an Apprise plugin; None for a channel of plain messages, such as a chat."""
    if plugin.secure_protocol == "pagerduty":
        return PagerDuty(plugin, deployment)
    return Opsgenie(plugin, deployment) if plugin.secure_protocol in ("opsgenie", "jira") else None


def _alert_key(key_in_url: str | None, deployment: str, alert: str) -> str:
    """Return the key of an alert. Deployments that share a pager get different keys."""
    return "evidence-" + hashlib.sha256(f"{key_in_url} {deployment} {alert}".encode()).hexdigest()[:32]
