"""Runs code in several threads that switch as often as the interpreter allows, so that races show within seconds."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor


def race(function, threads=8):
    """Call `function(number)` in each thread at once; return the results, or raise the first error."""
    start = threading.Barrier(threads)

    def run(number):
        start.wait()
        return function(number)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(threads) as pool:
            return list(pool.map(run, range(threads)))
    finally:
        sys.setswitchinterval(interval)
