"""Reduces the inputs of a file to a short text that is the same in every process."""

import hashlib
from importlib.metadata import version

import msgspec

from operations.readouts.stored import code_version


def digest_of(inputs: object) -> str:
    """Return a digest of some inputs and of this software, since another version may compute other rows."""
    content = msgspec.json.encode(inputs, order="deterministic", enc_hook=repr)
    return hashlib.sha256(_SOFTWARE + content).hexdigest()[:20]


_SOFTWARE = version("evidence-pipeline").encode() + code_version()
