"""Installs the project as its users do, from a wheel, into an environment of its own."""

import re
import site
import subprocess
import sys
import venv
from pathlib import Path

from packaging.utils import canonicalize_name

from tests.support import ROOT


def built_wheel(directory: Path) -> Path:
    """Build the wheel of this checkout in the directory."""
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(directory)]
    subprocess.run(build, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    [wheel] = directory.glob("*.whl")
    return wheel


def installed(directory: Path) -> Path:
    """Install the wheel in a new environment in the directory, and return the path of `evidence` there.

    The dependencies are those of the running environment. This checkout is not among them: Python does not read the
    .pth files of a directory that a .pth file names.
    """
    home = directory / "environment"
    venv.create(home, symlinks=True)
    [packages] = home.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    install = ["uv", "pip", "install", "--quiet", "--offline", "--no-deps", "--python", str(home / "bin" / "python")]
    subprocess.run([Path(sys.executable).parent / install[0], *install[1:], built_wheel(directory)], check=True)
    return home / "bin" / "evidence"


def pins(lock: Path) -> dict[str, str]:
    """Read the version of each package, by its normalised name."""
    found = re.findall(r"^([A-Za-z0-9._-]+)==([^\s;]+)", lock.read_text(), re.MULTILINE)
    return {canonicalize_name(name): version for name, version in found}
