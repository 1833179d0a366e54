"""Finds the stored times that a wrong clock has moved into the future."""

from contracts.durations import Duration, Instant
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import MAX_CLOCK_ERROR


def is_future(time: Instant | None, now: Instant, lead: Duration = 0) -> bool:
    """Return whether a stored time is so far ahead that some clock was wrong. It may be `lead` ahead anyway."""
    return time is not None and time > now + lead + MAX_CLOCK_ERROR


def retention_cutoff(manifest: Manifest) -> Instant:
    """Return the latest time before which retention has deleted any rows of a partition."""
    cutoffs = (max(horizon.events_since, horizon.facts_since) for horizon in manifest.horizons.values())
    return max([manifest.expired_before, *cutoffs])


def needs_rewind(manifest: Manifest, now: Instant, watermark_lead: Duration) -> bool:
    return is_future(manifest.watermark, now, watermark_lead) or is_future(retention_cutoff(manifest), now)
