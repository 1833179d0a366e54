"""What an acknowledgement confirms: *subjects* such as a customer, or the changed scale of a field. Pure."""

import hashlib
from collections.abc import Collection, Iterable
from typing import Final

from contracts.durations import Instant

_DIGEST_LENGTH: Final = 16


def digest_subject(subject: str) -> str:
    """Return a subject as the lake stores it, without the IDs of users."""
    return hashlib.sha256(subject.encode(errors="backslashreplace")).hexdigest()[:_DIGEST_LENGTH]


def is_confirmed(subject: str, since: Instant, answers: Iterable[tuple[Collection[str], Instant]]) -> bool:
    """Return whether an answer from a time on has a subject, given the digests and the time of each answer."""
    return any(digest_subject(subject) in digests and time >= since for digests, time in answers)
