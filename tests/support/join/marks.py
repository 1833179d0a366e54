"""The marks that the facts of every release can have."""

from typing import Final

from contracts.fates import MARKS

MARKS_OF_ALL_RELEASES: Final = MARKS[: MARKS.index("wrong_state") + 1]
"""New marks are appended. A fact lacks the marks that were added after it was written."""
