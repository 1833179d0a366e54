"""The lock files, the image and the Compose file."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import pytest
import yaml
from compose_spec import PyCompose
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from export.process import PORT as EXPORT_PORT
from hatch_build import FURTHER_PAGES, PACKAGES
from operations.relay.metrics import PORT
from runtime.settings import PREFIX
from tests.support.installation import pins
from tests.support.readout.dask_cluster import parse_dask_command
from tests.support.setting_rows import describe_settings

LOCKS = {
    "requirements.txt": ("dask",),
    "requirements-dev.txt": ("build", "dask", "demo", "dev"),
    "requirements-build.txt": None,
    "requirements-mutants.txt": None,
    "requirements-site.txt": None,
}


@pytest.fixture
def project(checkout: Path) -> dict[str, Any]:
    return dict(tomllib.loads((checkout / "pyproject.toml").read_text())["project"])


@pytest.fixture
def composition(checkout: Path) -> dict[str, Any]:
    return dict(yaml.safe_load((checkout / "docker-compose.yml").read_text()))


# locks


@pytest.mark.parametrize("name", LOCKS)
def test_every_pin_has_hashes(checkout: Path, name: str) -> None:
    """Without hashes, pip would install a changed archive."""
    blocks = re.split(r"\n(?=\S)", (checkout / name).read_text())
    assert [block.split()[0] for block in blocks if "==" in block and "--hash=sha256:" not in block] == []


@pytest.mark.parametrize("name", LOCKS)
def test_lock_files_name_no_registry(checkout: Path, name: str) -> None:
    assert not re.search(r"https?://|--index|--extra-index|--find-links|@ file", (checkout / name).read_text())


@pytest.mark.parametrize(("name", "extras"), [(name, extras) for name, extras in LOCKS.items() if extras is not None])
def test_lock_files_satisfy_the_project_requirements(
    checkout: Path, project: dict[str, Any], name: str, extras: tuple[str, ...]
) -> None:
    """If this fails, run `make lock`."""
    locked = pins(checkout / name)
    wanted = [*project["dependencies"], *(line for extra in extras for line in project["optional-dependencies"][extra])]
    unmet = [
        str(requirement)
        for requirement in map(Requirement, wanted)
        if not requirement.specifier.contains(locked.get(canonicalize_name(requirement.name), "0"))
    ]
    assert unmet == []


@pytest.mark.parametrize("name", ["requirements.txt", "requirements-build.txt"])
def test_all_lock_files_agree_on_versions(checkout: Path, name: str) -> None:
    """The image gets the versions that were tested."""
    assert pins(checkout / name).items() <= pins(checkout / "requirements-dev.txt").items()


@pytest.mark.parametrize("name", ["aiokafka", "faust-streaming", "mode-streaming", "typer"])
def test_libraries_whose_private_names_we_use_have_an_upper_version(project: dict[str, Any], name: str) -> None:
    """Users install without the locks."""
    [requirement] = [each for each in map(Requirement, project["dependencies"]) if each.name == name]
    assert "<" in {limit.operator for limit in requirement.specifier}


# the image


def test_dockerfile_passes_its_linter(checkout: Path) -> None:
    linter = Path(sys.executable).parent / "hadolint"
    answer = subprocess.run([linter, "Dockerfile"], cwd=checkout, capture_output=True, text=True, check=False)
    assert answer.returncode == 0, answer.stdout


def test_files_that_the_image_copies_are_available(checkout: Path) -> None:
    """Each source of a COPY exists, and .dockerignore does not exclude it."""
    dockerfile = (checkout / "Dockerfile").read_text()
    copies = re.findall(r"^COPY (?!--from)(.+)$", dockerfile, re.MULTILINE)
    sources = {source for line in copies for source in line.split()[:-1]}
    included = set(re.findall(r"^!(\S+)$", (checkout / ".dockerignore").read_text(), re.MULTILINE))
    assert sources == included
    assert sources >= {*PACKAGES, *FURTHER_PAGES, "docs", "hatch_build.py"}
    assert [source for source in sources if not (checkout / source).exists()] == []


def test_image_does_not_run_as_root(checkout: Path) -> None:
    users = re.findall(r"^USER (\S+)$", (checkout / "Dockerfile").read_text(), re.MULTILINE)
    assert int(users[-1].partition(":")[0]) > 0  # Kubernetes can verify runAsNonRoot only for a number


# the Compose file


def test_compose_file_follows_the_specification(composition: dict[str, Any]) -> None:
    """The parser does not support YAML merge keys, so `yaml` resolves them first."""
    services = PyCompose.from_yaml(yaml.safe_dump(composition)).services
    assert services is not None
    assert set(services) == set(composition["services"])


def test_one_service_builds_the_image_and_no_other_pulls_it(composition: dict[str, Any]) -> None:
    ours = [service for service in composition["services"].values() if service["image"] == "evidence-pipeline"]
    assert sum("build" in service for service in ours) == 1
    assert {service["pull_policy"] for service in ours if "build" not in service} == {"never"}


def test_compose_file_has_no_undefined_references(composition: dict[str, Any]) -> None:
    """Services depend on services that exist, and on their health only if they have a check; volumes are declared."""
    services = composition["services"]
    for service in services.values():
        for other, how in service.get("depends_on", {}).items():
            assert how["condition"] != "service_healthy" or "healthcheck" in services[other]
        for volume in service.get("volumes", []):
            source = volume.split(":")[0]
            assert source.startswith("./") or source in composition["volumes"]


def test_every_service_restarts(composition: dict[str, Any]) -> None:
    assert [name for name, service in composition["services"].items() if "restart" not in service] == []


def test_compose_file_sets_only_known_settings(composition: dict[str, Any]) -> None:
    """The command refuses unknown EVIDENCE_* variables."""
    used = {name for service in composition["services"].values() for name in service.get("environment", ())}
    assert {name for name in used if name.startswith(PREFIX)} <= {row.name for row in describe_settings()}


def test_compose_file_publishes_ports_on_loopback_only(composition: dict[str, Any]) -> None:
    ports = [port for service in composition["services"].values() for port in service.get("ports", [])]
    assert ports
    assert {port["host_ip"] for port in ports} == {"127.0.0.1"}


def test_compose_file_mounts_existing_paths(composition: dict[str, Any], checkout: Path) -> None:
    """Docker would create an empty directory in place of a missing path."""
    volumes = [volume for service in composition["services"].values() for volume in service.get("volumes", [])]
    mounted = [source for volume in volumes if (source := volume.split(":")[0]).startswith("./")]
    assert [source for source in mounted if not (checkout / source).is_dir()] == []


@pytest.mark.slow
def test_the_dask_workers_of_the_compose_file_find_their_scheduler_and_the_lake(
    checkout: Path, composition: dict[str, Any]
) -> None:
    services = composition["services"]
    scheduler, worker = services["dask-scheduler"], services["dask-worker"]
    port = parse_dask_command([*scheduler["entrypoint"], *scheduler["command"]])["port"]
    address = parse_dask_command([*worker["entrypoint"], *worker["command"]])["scheduler"]

    assert address == f"tcp://dask-scheduler:{port}"
    assert f"EVIDENCE_DASK_SCHEDULER={address} docker compose" in (checkout / "docker-compose.yml").read_text()
    assert "ports" not in scheduler
    assert worker["volumes"] == [f"lake:{services['readouts']['environment']['EVIDENCE_LAKE']}:ro"]


def test_prometheus_scrapes_the_workers_of_the_compose_file(checkout: Path, composition: dict[str, Any]) -> None:
    config = yaml.safe_load((checkout / "monitoring" / "prometheus" / "prometheus.yml").read_text())
    job, relays, responder, export = config["scrape_configs"]
    assert "6064" in str(responder)
    assert export["dns_sd_configs"] == [
        {"names": [composition["services"]["export"]["hostname"]], "type": "A", "port": EXPORT_PORT}
    ]
    assert relays["dns_sd_configs"] == [
        {"names": [composition["services"]["relay"]["hostname"]], "type": "A", "port": PORT}
    ]
    [found] = job["dns_sd_configs"]
    assert set(found["names"]) <= set(composition["services"])
    assert [port["target"] for port in composition["services"]["worker"]["ports"]] == [found["port"]]


def test_grafana_finds_its_prometheus_and_its_dashboard(checkout: Path, composition: dict[str, Any]) -> None:
    provisioning = checkout / "monitoring" / "grafana" / "provisioning"
    [source] = yaml.safe_load((provisioning / "datasources" / "prometheus.yml").read_text())["datasources"]
    [port] = composition["services"]["prometheus"]["ports"]
    assert source["url"] == f"http://prometheus:{port['target']}"
    [provider] = yaml.safe_load((provisioning / "dashboards" / "evidence.yml").read_text())["providers"]
    grafana = composition["services"]["grafana"]
    mounts = dict(reversed(volume.split(":")[:2]) for volume in grafana["volumes"])
    assert mounts[provider["options"]["path"]] == "./monitoring/grafana/dashboards"
    home = grafana["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
    assert (checkout / mounts[str(Path(home).parent)] / Path(home).name).is_file()


def test_compose_file_uses_the_tested_kafka_version(checkout: Path, composition: dict[str, Any]) -> None:
    pom = ET.fromstring((checkout / "tests" / "support" / "kafka" / "pom.xml").read_text())  # noqa: S314  # our own file
    version = pom.findtext("{*}properties/{*}kafka.version")
    assert composition["services"]["kafka"]["image"] == f"apache/kafka:{version}"
