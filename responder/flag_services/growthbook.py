"""Rolls a flag back in GrowthBook."""

from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import pairwise
from operator import itemgetter
from typing import Final

from contracts.durations import Instant
from responder.flag_services.api import BadRequest, NotFound
from responder.flag_services.base import HttpService, Json, check_environment, parse_timestamp, url_path
from responder.flag_services.rollback import (
    CODE_DEFAULT,
    FlagServiceUnavailable,
    NoChange,
    RollbackRefused,
    RollbackRequest,
    malformed_answers_as_outage,
)

_SERVED: Final = f"{CODE_DEFAULT}, also for any feature that has this one as a prerequisite"


@dataclass(frozen=True, slots=True)
class GrowthBook(HttpService):
    """Disables the feature. SDKs then return the default value from the calling code."""

    _last_seen: dict[str, tuple[Json, int]] = field(default_factory=dict)
    """By flag: the feature at the last read, and the time of the last change of our environment, as judged then."""

    default_url = "https://api.growthbook.io"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ("FLAGS_TOKEN", "--environment")
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the feature at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the feature in the configured environment, and say what was done."""
        path, feature = self._read(rollback.signal.flag_key)
        check_environment(self.environment, feature["environments"])
        rollback.check_disabling()
        rollback.authorize(self._changed_at(rollback, path, feature), "disable the feature in GrowthBook", _SERVED)

        was_enabled = feature["environments"][self.environment]["enabled"]
        change = {"environments": {self.environment: False}, "reason": rollback.signal.summary}
        self.api.send("POST", f"{path}/toggle", change)
        self._last_seen.pop(rollback.signal.flag_key, None)  # a restart may restore the same settings
        if not was_enabled:
            return NoChange(f"The feature was already disabled in GrowthBook, so users get {_SERVED}")
        return f"Disabled the feature in GrowthBook, so users get {_SERVED}"

    def _read(self, key: str) -> tuple[str, Json]:
        """Return the feature's API path, and the feature. Servers before 4.4 have it only under `/api/v1`."""
        try:
            with suppress(NotFound):
                path = url_path("/api/v2/features/{}", key)
                return path, self.api.get(path)["feature"]
            path = url_path("/api/v1/features/{}", key)
            return path, self.api.get(path)["feature"]
        except BadRequest:
            raise RollbackRefused(
                "GrowthBook answered HTTP 400: it has no such feature, or its database has failed; check the flag key"
            ) from None

    def _changed_at(self, rollback: RollbackRequest, path: str, feature: Json) -> Instant:
        """Return when the feature may have been restarted in our environment; 0 if it is disabled there.

        `dateUpdated` covers all environments. So the revisions decide, or else a comparison with the last read.
        """
        if not feature["environments"][self.environment]["enabled"]:
            return 0

        updated_at = parse_timestamp(feature["dateUpdated"])
        earlier, changed_at = self._last_seen.get(rollback.signal.flag_key, (None, updated_at))
        if earlier and self._may_have_changed(earlier, feature):
            changed_at = updated_at
        self._last_seen[rollback.signal.flag_key] = feature, changed_at

        if rollback.may_undo_restart(updated_at):
            # Before version 5, revisions omit whether an environment is enabled, and this block fails.
            with suppress(RollbackRefused, FlagServiceUnavailable), malformed_answers_as_outage():
                revisions = self.api.get(f"{path}?withRevisions=published")["feature"]["revisions"]
                return self._revised_at(sorted(revisions, key=itemgetter("version"), reverse=True), updated_at)
        return changed_at

    def _may_have_changed(self, earlier: Json, feature: Json) -> bool:
        """Return whether our environment has changed between two reads, or may have been turned off and on."""
        differences = {name for name in feature if feature[name] != earlier.get(name)} - {"revision"}
        is_unexplained = differences == {"dateUpdated"}
        return is_unexplained or earlier["environments"][self.environment] != feature["environments"][self.environment]

    def _revised_at(self, newest_first: list[Json], updated_at: Instant) -> Instant:
        """Return the time of the newest revision that has changed our environment, or else of the oldest revision.

        A revision has the date of its draft. Only the live revision is known to be published at `updated_at`.
        """
        changes = (new for new, old in pairwise(newest_first) if self._settings(new) != self._settings(old))
        last_change = next(changes, newest_first[-1])
        return updated_at if last_change is newest_first[0] else parse_timestamp(last_change["date"])

    def _settings(self, revision: Json) -> list[object]:
        """Return all that a revision says about our environment."""
        rules = revision["rules"]
        if isinstance(rules, dict):  # version 1 of the API
            rules = rules.get(self.environment)
        else:
            rules = [
                rule
                for rule in rules
                if rule.get("allEnvironments") or self.environment in rule.get("environments", ())
            ]
        is_enabled = revision["environmentsEnabled"][self.environment]
        return [is_enabled, rules, revision.get("defaultValue"), revision.get("prerequisites")]
