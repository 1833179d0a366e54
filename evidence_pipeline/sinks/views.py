"""The name that `sinks.views` has in the wheel."""

from sinks.views import *  # noqa: F403
