"""The seeds of the drawn lakes in `tests/one_meaning`. `make properties` draws more, and other lakes each time."""

import os


def meaning_seeds(count):
    """Return `count` seeds, unless `MEANING_SEEDS` asks for more. They begin at `MEANING_FIRST_SEED`."""
    first = int(os.environ.get("MEANING_FIRST_SEED", "0"))
    return range(first, first + max(count, int(os.environ.get("MEANING_SEEDS", "0"))))
