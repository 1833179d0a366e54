"""The process keeps freed memory instead of returning it to the system."""

import platform
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import resource
import pyarrow as pa
from sinks.allocator import retain_freed_memory

retain_freed_memory()
assert pa.default_memory_pool().backend_name == "system"

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    bytearray(16 * 2**20)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

faults()
print(faults())
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")
def test_a_buffer_allocated_again_causes_few_page_faults(checkout: Path) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=checkout, capture_output=True, text=True, check=True)
    assert int(done.stdout) < 400  # of 4,096
