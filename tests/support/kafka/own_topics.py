"""Names the topics of this process's tests, so that it can delete them from a broker that others share.

Most clients begin by fetching the metadata of all topics. A whole run would leave 7,000 partitions, which slow each of
these clients, and keep the broker busy.
"""

import uuid
from concurrent.futures import wait
from typing import Final

from confluent_kafka.admin import AdminClient

_TIMEOUT_S: Final = 120

_suffixes: list[str] = []


def new_suffix() -> str:
    """Return a unique text for the names of a test's topics and groups."""
    _suffixes.append(uuid.uuid4().hex[:12])
    return _suffixes[-1]


def delete_own_topics(bootstrap: str) -> None:
    """Delete the topics whose names have a text from `new_suffix`."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    names = admin.list_topics(timeout=_TIMEOUT_S).topics
    own = [name for name in names if any(suffix in name for suffix in _suffixes)]
    _suffixes.clear()
    if own:
        wait(admin.delete_topics(own).values(), _TIMEOUT_S)
