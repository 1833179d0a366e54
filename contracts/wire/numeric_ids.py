"""Makes an event's ID of a number in another spelling of `eventId`, such as `"event_id": 7`.

That number may count events, or name something else, such as a concert. So the ID also has a hash of the record's
content: the same record counts once if it is sent twice, and different records are never duplicates. A correction
finds its original by the number alone.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Final

CONTENT_SUFFIX: Final = "~[0-9a-f]{16}$"
"""The pattern of what follows the number."""

_GUESSED_ID: Final = re.compile(f"[-+.e0-9]+{CONTENT_SUFFIX}")
_MAX_DIGITS: Final = 64
_encode: Final = json.JSONEncoder(sort_keys=True, default=str).encode


def guess_event_id(number: str, sent: Mapping[str, object]) -> str:
    """Return an ID such as `7~5d41402abc4b2a76`, whatever the order and spacing of the fields that were sent."""
    digest = hashlib.blake2b(_encode(sent).encode(), digest_size=8)
    return f"{number[:_MAX_DIGITS]}~{digest.hexdigest()}"


def is_guessed_id(event_id: str) -> bool:
    return _GUESSED_ID.fullmatch(event_id) is not None
