"""The three kinds of event."""

from typing import Final, Literal, get_args

Kind = Literal["exposure", "outcome", "guardrail"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
"""In the order of the topics in `Settings.topics`."""
