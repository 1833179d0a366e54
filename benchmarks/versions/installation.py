"""A version of the project, with the dependencies of its own lock files."""
# ruff: noqa: S607 - git, tar and make are those of the developer

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support import ROOT


@dataclass(frozen=True, slots=True)
class Installation:
    """The files of a version, and the folder with its `python` and `evidence`."""

    sources: Path
    programs: Path


CHECKOUT: Final = Installation(ROOT, Path(sys.executable).parent)


def install(commit: str, folder: Path) -> Installation:
    """Install a commit in a subfolder, unless an earlier call has done so. Exits if there is no such commit."""
    lookup = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    commit_id = subprocess.run(lookup, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    if not commit_id:
        sys.exit(f"'{commit}' is no commit of this clone; name one that `git log` lists, or run `git fetch --tags`")

    sources = folder / commit_id[:12]
    if not sources.exists():
        archive = subprocess.check_output(["git", "archive", commit_id], cwd=ROOT)
        sources.mkdir(parents=True)
        subprocess.run(["tar", "-x"], input=archive, cwd=sources, check=True)
    subprocess.run(["make", "--silent", "venv"], cwd=sources, stdout=sys.stderr, check=True)
    return Installation(sources, sources / ".venv" / "bin")
