"""Responses of model servers, and the calls that the client must report for them."""

import pytest

from examples.rollback_loop.model_server import chat

GPT_CALL = ("gpt-4.1", 100, 20, pytest.approx(300e-6))


def ending_with(reason, **message):
    """Return a completion, whole and as a stream."""
    whole, chunks = chat("gpt-4.1")
    whole["choices"][0]["finish_reason"] = reason
    whole["choices"][0]["message"] |= message
    chunks[2]["choices"][0]["delta"] |= message
    chunks[-2]["choices"][0]["finish_reason"] = reason
    return whole, chunks
