"""The reasons why a valid record joins no fact, and the marks of facts. SQL that lists them is generated from here."""

from typing import Final, Literal, get_args

UnjoinedReason = Literal["late", "duplicate", "outside_window", "no_exposure"]
UNJOINED_REASONS: Final[tuple[UnjoinedReason, ...]] = get_args(UnjoinedReason)
"""Why a valid record belongs to no fact."""

Mark = Literal[
    "fallback_contaminated",  # an exposure ran a fallback
    "variation_mismatch",  # an outcome or guardrail names another variation
    "route_drift",  # an exposure ran another route than the contract's
    "crossover",  # the unit has an overlapping window of another variation
    "assignment_unit_mismatch",  # an exposure names another kind of unit than the contract
    "excluded_unit",  # an exposure is in an excluded segment, or outside the eligible segment
    "wrong_state",  # a candidate ran before the experiment or while it was offline, or a loser ran in cleanup
]
MARKS: Final[tuple[Mark, ...]] = get_args(Mark)
"""The reasons why a fact is not clean, in the order in which the column `flags` lists them."""
