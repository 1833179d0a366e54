"""Tasks for tests of the Dask engine. Workers import this module, so it imports little."""

import os
import time


def hold(number):
    return [number, os.getpid()]


def describe(kept):
    """Return a kept number, and whether this process has computed it. Takes long enough to tempt an idle worker."""
    time.sleep(0.2)
    number, process = kept
    return number, process == os.getpid()


def process_id(_):
    return os.getpid()


def fail(error):
    raise error
