"""Sends a request to a server of the tests, and closes the response, whatever its status."""

import urllib.error
import urllib.request
from typing import NamedTuple


class Answer(NamedTuple):
    """A response."""

    status: int
    text: str


def get(address: str, headers: dict[str, str] | None = None, timeout_s: float = 120) -> Answer:
    request = urllib.request.Request(address, headers=headers or {})  # noqa: S310 - our own server
    try:
        response = urllib.request.urlopen(request, timeout=timeout_s)  # noqa: S310
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return Answer(response.status, response.read().decode())
