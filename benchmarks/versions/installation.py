"""A version of the project, with the dependencies of its own lock files."""
# ruff: noqa: S607 - git, tar and make are those of the developer

import hashlib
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

    def run(self, program: Path, stdin: bytes) -> bytes:
        """Return what a Python program prints in this version. Its imports come from this version's sources.

        A commit never changes, so the output is saved. A second comparison then computes only the checkout's half.
        """
        text = program.read_text(encoding="utf-8")
        saved = self.sources / "build" / "outputs" / hashlib.sha256(text.encode() + stdin).hexdigest()
        if not saved.exists():
            output = subprocess.check_output([self.programs / "python", "-c", text], input=stdin, cwd=self.sources)
            saved.parent.mkdir(parents=True, exist_ok=True)
            partial = saved.with_suffix(".partial")
            partial.write_bytes(output)
            partial.replace(saved)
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
    return Installation(sources, sources / ".venv" / "bin")
