"""A version of the project, with the dependencies of its own lock files."""
# ruff: noqa: S607 - git, tar and make are those of the developer

import hashlib
import subprocess
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from tests.support import ROOT


@dataclass(frozen=True, slots=True)
class Installation:
    """The files of a version, and the folder with its `python` and `evidence`."""

    sources: Path
    programs: Path
    is_commit: bool = False

    def run(self, program: Path, stdin: bytes) -> bytes:
        """Return what a Python program prints in this version. Its imports come from this version's sources.

        A commit never changes, so its output is saved. A second comparison then computes only the checkout's half.
        """
        text = program.read_text(encoding="utf-8")
        execute = partial(
            subprocess.check_output, [self.programs / "python", "-c", text], input=stdin, cwd=self.sources
        )
        if not self.is_commit:
            return execute()

        saved = self.sources / "build" / "outputs" / hashlib.sha256(text.encode() + stdin).hexdigest()
        if not saved.exists():
            saved.parent.mkdir(parents=True, exist_ok=True)
            unfinished = saved.with_suffix(".partial")
            unfinished.write_bytes(execute())
            unfinished.replace(saved)
        return saved.read_bytes()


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
    return Installation(sources, sources / ".venv" / "bin", is_commit=True)
