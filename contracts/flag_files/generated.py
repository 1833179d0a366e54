"""The header of a flag file that `evidence import` has generated. Its checksum shows whether a person edited it."""

import hashlib
from typing import Final

from contracts.flags import Contract

_HEADER: Final = "# Written by `evidence import` ({}), which may write it again until you edit it."


def add_checksum_header(body: str) -> str:
    """Prepend the header line to the text of a generated file."""
    return f"{_HEADER.format(hashlib.sha256(body.encode()).hexdigest()[:8])}\n{body}"


def is_starter(contract: Contract) -> bool:
    """Return whether `evidence import` generated a flag file, even if it was edited since."""
    return contract.text.startswith(_HEADER.partition("(")[0])


def is_unedited(contract: Contract) -> bool:
    """Return whether a file is an unchanged starter. Editing a starter confirms its guesses."""
    return contract.text == add_checksum_header(contract.text.partition("\n")[2])
