"""What each state of a release asks, which proofs it needs, and the step that follows."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, get_args

from contracts.flag_files.fields import State
from readout.result import NextStep, ProofName


class StatePolicy(NamedTuple):
    """The question and the possible next steps of a state.

    Harm overrides these steps. A comparison that has permanently ended gives `keep_control`.
    """

    question: str
    proofs: Sequence[ProofName]
    """The proofs that must be shown for the `good` step."""
    good: NextStep | None
    waiting: NextStep | None
    halted: NextStep | None
    """The step if the candidate has not won and the comparison gains no units."""


_ALL: Final[Sequence[ProofName]] = get_args(ProofName)
_HEALTH: Final[Sequence[ProofName]] = ("execution", "evidence", "control")

STATE_POLICIES: Final[Mapping[State | None, StatePolicy]] = {
    None: StatePolicy("Has the experiment begun?", _ALL, "expand", "continue", "resume"),
    "internal": StatePolicy(
        "Does the route run, and does every metric receive values?", _HEALTH, "start_canary", "continue", "resume"
    ),
    "canary": StatePolicy(
        "Is the canary healthy, and how much harm could still be undetected?",
        _HEALTH,
        "start_test",
        "continue",
        "resume",
    ),
    "ab": StatePolicy("Does the candidate improve the primary metric?", _ALL, "expand", "continue", "resume"),
    "decision": StatePolicy("What is the result?", _ALL, "make_default", "continue", "keep_control"),
    "cleanup": StatePolicy("Does anything still run a losing route?", _ALL, "make_default", "continue", "keep_control"),
    "offline": StatePolicy("Is the candidate ready for live traffic?", _ALL, None, None, None),
}
