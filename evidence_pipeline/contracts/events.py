"""The name that `contracts.events` has in the wheel."""

from contracts.events import *  # noqa: F403
