"""A yes-or-no question about data that allows two readings."""

from typing import Final, NamedTuple

from readout.format import capitalize_first
from readout.result import ReasonCode
from signals.subjects import digest_subject

_ID_LENGTH: Final = 8


class Question(NamedTuple):
    """What a readout asks if a second reading gives another result. Candidates share a question with the same `id`."""

    text: str
    yes: str
    """What to do if so, such as "add bills: copies to the flag"."""
    no: str = ""
    condition: str = ""
    """Names the second reading, as in "without the outages"."""
    seen: str = ""
    """A sentence about the data that allows the reading."""
    rule: ReasonCode = "ambiguous"
    subjects: tuple[str, ...] = ()
    """If no field of the flag file confirms the stated rule: what `evidence signals ack` confirms, such as a customer.

    That command is then the answer that has no text. The question returns if it gets a further subject.
    """

    @property
    def id(self) -> str:
        return digest_subject(repr([self.text, *(self.subjects or [self.yes])]))[:_ID_LENGTH]

    @property
    def subject_digests(self) -> list[str]:
        """The subjects as an acknowledgement stores them, without the IDs of users."""
        return [*map(digest_subject, self.subjects)]

    def describe(self, result: str) -> str:
        """Return the sentence that says what the second reading shows."""
        return f"{capitalize_first(self.condition)}, {result}."
