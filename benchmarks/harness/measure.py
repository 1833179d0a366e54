"""Runs a Python module and records its time and memory.

This is a process of its own, because a child process starts with its parent's peak memory.

python -m benchmarks.harness.measure USAGE MODULE ARGUMENTS...
"""

import json
import os
import sys
import time


def main() -> None:
    """Write wall and CPU time in seconds, peak resident memory in bytes, and the exit code to the file named first."""
    usage_file, *arguments = sys.argv[1:]
    began = time.monotonic()
    child = os.posix_spawn(sys.executable, [sys.executable, "-m", *arguments], os.environ)
    _, status, rusage = os.wait4(child, 0)
    usage = {
        "wall": time.monotonic() - began,
        "cpu": rusage.ru_utime + rusage.ru_stime,
        "peak": rusage.ru_maxrss * 1024,
        "exit": os.waitstatus_to_exitcode(status),
    }
    with open(usage_file, "w", encoding="utf-8") as file:  # noqa: PTH123 -- importing pathlib takes memory
        json.dump(usage, file)


if __name__ == "__main__":
    main()
