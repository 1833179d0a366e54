"""Plays the users of the service, and keeps a count of their answers that does not depend on the pipeline."""

import random
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

from openai import APIError
from questions import OPPOSITES
from service import Service

USERS_AT_ONCE = 3
PAUSE_S = 0.5


@dataclass(frozen=True)
class Visit:
    """One user's question, and whether the answer was right."""

    began: datetime
    model: str
    solved: bool


@contextmanager
def visiting(service: Service) -> Iterator[list[Visit]]:
    """Let new users ask one question each, and yield the growing list of their visits."""
    visits = []
    stop = threading.Event()

    def keep_visiting() -> None:
        while not stop.wait(PAUSE_S):
            visits.append(_visit(service))

    with ThreadPoolExecutor(USERS_AT_ONCE) as pool:
        threads = [pool.submit(keep_visiting) for _ in range(USERS_AT_ONCE)]
        try:
            yield visits
        finally:
            stop.set()
        for thread in threads:
            thread.result()


def _visit(service: Service) -> Visit:
    user = uuid.uuid4().hex
    word = random.choice(list(OPPOSITES))  # noqa: S311 - no secret
    model = service.choose_model(user)
    began = datetime.now(UTC)
    try:
        solved = service.answer(user, model, word) == OPPOSITES[word]
    except APIError as error:
        print(f"A user of {model} got no answer: {error}")
        solved = False
    service.rate(user, solved=solved)
    return Visit(began, model, solved)
