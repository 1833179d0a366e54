"""The client package is typed, and needs nothing of the pipeline."""

import subprocess
import sys
import tarfile
import tomllib
import zipfile
from email.parser import HeaderParser
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.installation import pins

BLOCKED = ("contracts", "growthbook", "openfeature", "pipeline", "readout", "signals", "sinks", "unit_metrics")


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory, checkout: Path) -> Path:
    """Build wheel and source distribution."""
    directory = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "hatchling", "build", "--directory", str(directory)]
    subprocess.run(build, cwd=checkout / "client", check=True, capture_output=True)
    return directory


@pytest.fixture
def project(checkout: Path) -> dict[str, Any]:
    return dict(tomllib.loads((checkout / "client" / "pyproject.toml").read_text())["project"])


def modules(checkout: Path) -> set[str]:
    package = checkout / "client" / "evidence_client"
    return {file.relative_to(package.parent).as_posix() for file in (*package.rglob("*.py"), package / "py.typed")}


def test_the_wheel_has_the_package_with_type_information(built: Path, checkout: Path) -> None:
    (wheel,) = built.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        files = {name for name in archive.namelist() if ".dist-info/" not in name}
        (file,) = (name for name in archive.namelist() if name.endswith("/METADATA"))
        metadata = HeaderParser().parsestr(archive.read(file).decode())
        licences = [name for name in archive.namelist() if name.endswith("LICENSE")]
    assert files == modules(checkout) >= {"evidence_client/py.typed"}
    assert metadata["Requires-Python"] == ">=3.14"
    assert metadata.get_payload() == (checkout / "client" / "README.md").read_text()
    assert len(licences) == 1


def test_the_source_distribution_has_the_same_modules(built: Path, checkout: Path) -> None:
    (source,) = built.glob("*.tar.gz")
    with tarfile.open(source) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert names - {".gitignore"} == modules(checkout) | {"LICENSE", "PKG-INFO", "README.md", "pyproject.toml"}


def test_the_only_dependency_is_the_kafka_client(project: dict[str, Any]) -> None:
    assert [Requirement(line).name for line in project["dependencies"]] == ["confluent-kafka"]
    assert set(project["optional-dependencies"]) == {
        "openfeature",
        "growthbook",
        "optimizely",
        "statsig",
        "msk",
        "prices",
    }


def test_the_tested_dependency_versions_meet_the_client_requirements(checkout: Path, project: dict[str, Any]) -> None:
    """If this fails, run `make lock`."""
    locked = pins(checkout / "requirements-dev.txt")
    wanted = [
        *project["dependencies"],
        *(line for lines in project["optional-dependencies"].values() for line in lines),
    ]
    unmet = [
        str(requirement)
        for requirement in map(Requirement, wanted)
        if not requirement.specifier.contains(locked.get(canonicalize_name(requirement.name), "0"))
    ]
    assert unmet == []


def test_the_client_has_the_same_licence_as_the_pipeline(checkout: Path, project: dict[str, Any]) -> None:
    assert (checkout / "client" / "LICENSE").read_bytes() == (checkout / "LICENSE").read_bytes()
    assert project["license"] == "Apache-2.0"


def test_the_wheel_can_be_imported_without_the_pipeline(built: Path) -> None:
    """Neither the pipeline nor the SDKs of the extras are installed."""
    (wheel,) = built.glob("*.whl")
    program = f"""
import sys
for name in {BLOCKED!r}: sys.modules[name] = None
sys.path.insert(0, {str(wheel)!r})
import evidence_client
assert evidence_client.__file__.startswith({str(wheel)!r}), evidence_client.__file__
assert set(evidence_client.__all__) <= set(dir(evidence_client))
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)
