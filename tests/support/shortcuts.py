"""A pytest plugin that saves time without changing any result. Child processes take none of these shortcuts."""

import gc
import os
import pickle
from collections.abc import Iterator
from functools import cache, lru_cache

import pytest
from ruamel.yaml import YAML

from contracts.yaml import lines
from operations.memory import gc_disabled
from pipeline.validate import fast_reader

_parsed: dict[str, bytes] = {}


class _CachingYaml(YAML):
    """Parses each text once. Parsing the example flag takes 44 ms, and unpickling a copy of it under 1 ms."""

    def load(self, stream: str):
        if stream in _parsed:
            return pickle.loads(_parsed[stream])  # noqa: S301 - pickled below
        content = super().load(stream)
        _parsed[stream] = pickle.dumps(content)
        return content


def pytest_configure(config: pytest.Config) -> None:
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)

    # Only a power loss could show that `fsync` merely checks its file descriptor, and that test records the calls.
    patch.setattr(os, "fsync", os.fstat)
    patch.setattr(lines, "YAML", _CachingYaml)

    # A worker makes a few decoders, but the tests make thousands, most of them with the same types.
    define_struct = fast_reader.define_struct
    struct_of_items = lru_cache(maxsize=1_000)(lambda items: define_struct(dict(items)))
    patch.setattr(fast_reader, "define_struct", lambda fields: struct_of_items(tuple(fields.items())))
    patch.setattr(fast_reader, "_to_msgspec_type", cache(fast_reader._to_msgspec_type))  # noqa: SLF001

    gc.set_threshold(50_000)  # as in commands


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt the imported modules and collected tests from garbage collection, which would keep scanning them."""
    with gc_disabled():
        result = yield
        gc.freeze()
    return result
