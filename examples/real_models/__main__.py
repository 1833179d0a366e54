"""Releases a real model on this machine's CPU, from the offline gate to all users. Takes about ten minutes."""

import argparse
import shutil
import signal
import sys
from pathlib import Path

parser = argparse.ArgumentParser(prog="python examples/real_models", description=__doc__)
parser.add_argument("--hang", action="store_true", help="freeze the candidate's server during the A/B test")
parser.add_argument("--models", type=Path, default=Path("build/models"), help="where to keep the models; 500 MB")
options = parser.parse_args()

for program in ("llama-server", "llama-quantize"):
    if not shutil.which(program):
        sys.exit(f"{program} is not on the PATH; install llama.cpp, as with: conda install -c conda-forge llama.cpp")
try:
    from release import run_release
except ModuleNotFoundError as error:
    sys.exit(f"the package {error.name} is missing; run: make real-models, which installs the example's packages")

sys.stdout.reconfigure(line_buffering=True)
signal.signal(signal.SIGTERM, signal.default_int_handler)
try:
    sys.exit(0 if run_release(options.models, hang=options.hang) else 1)
except KeyboardInterrupt:
    sys.exit(130)
