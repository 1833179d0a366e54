"""A worker's threads decode the lake's files, and two of them may meet a type for the first time at once."""

import subprocess
import sys

import pytest

DECODE_NEW_TYPES = """
import dataclasses, sys, threading, typing
from concurrent.futures import ThreadPoolExecutor
import msgspec

def decode(record_type):
    together.wait()
    return msgspec.json.decode({text!r}, type=record_type).number

sys.setswitchinterval(1e-6)
together = threading.Barrier(4)
with ThreadPoolExecutor(4) as pool:
    for _ in range(300):
        inner = {define}("Inner", [("counts", dict[str, int | None])])
        outer = {define}("Outer", [("rows", list[inner]), ("number", int)])
        assert [*pool.map(decode, [outer] * 4)] == [1] * 4
"""


@pytest.mark.slow
@pytest.mark.parametrize("define", ["msgspec.defstruct", "dataclasses.make_dataclass", "typing.NamedTuple"])
def test_threads_can_decode_a_new_type_at_the_same_time(define):
    text = "[[], 1]" if define == "typing.NamedTuple" else '{"rows": [], "number": 1}'
    result = subprocess.run([sys.executable, "-c", DECODE_NEW_TYPES.format(define=define, text=text)], check=False)
    assert result.returncode == 0
