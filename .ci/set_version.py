"""Sets the version of a release in the current directory: `python .ci/set_version.py VERSION`. See `make release`.

It changes the three packages, dates the changelog's section `Unreleased`, and names the version in the upgrade notes.
A second run with the same version changes nothing, so a release that has failed later can be repeated.
"""

import re
import sys
import tomllib
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Final

from packaging.version import Version

CHANGELOG: Final = Path("CHANGELOG.md")
UNRELEASED: Final = "\n## Unreleased\n"


def set_version(new: str, today: date) -> None:
    """Change the files, or exit with an error before any file is changed."""
    old = tomllib.loads(Path("pyproject.toml").read_text())["project"]["version"]
    has_changes = UNRELEASED in CHANGELOG.read_text()
    if new == old and not has_changes:
        return
    if not re.fullmatch(r"(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}", new) or Version(new) <= Version(old):
        sys.exit(f"'{new}' is not a version after {old}; run: make release VERSION=MAJOR.MINOR.PATCH")
    if not has_changes:
        sys.exit(f"{CHANGELOG} has no section '## Unreleased'; list the changes under that heading")

    for file in ("pyproject.toml", "client/pyproject.toml"):
        _replace(file, f'\nversion = "{old}"', f'\nversion = "{new}"')
    for file in ("client-ts/package.json", "client-ts/package-lock.json"):
        _set_npm_version(Path(file), new)

    _replace(CHANGELOG, UNRELEASED, f"\n## {new} - {today}\n")
    _replace(CHANGELOG, f"#from-{old})".replace(".", ""), f"#from-{old}-to-{new})".replace(".", ""))
    _replace("docs/upgrading.md", f"\n## From {old}\n", f"\n## From {old} to {new}\n")
    _replace("docs/upgrading.md", f"| after {old} |", f"| {new} |")


def _replace(file: str | Path, old: str, new: str) -> None:
    Path(file).write_text(Path(file).read_text().replace(old, new))


def _set_npm_version(file: Path, version: str) -> None:
    """Set each version that follows our package's name. Other packages in the lock may have the same version."""
    our_version = r'("name": "evidence-client",\s+"version": ")[^"]+'
    file.write_text(re.sub(our_version, rf"\g<1>{version}", file.read_text()))


if __name__ == "__main__":
    set_version("".join(sys.argv[1:]), datetime.now(UTC).date())
