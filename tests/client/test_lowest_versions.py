"""The clients work with the lowest versions that their requirements allow."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support import ROOT
from tests.support.client.topics import Topics

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

PROJECT = tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"]
TESTS_OF_EXTRAS = [
    *(f"tests/client/test_{name}.py" for name in ("prices", "openfeature", "growthbook", "flag_adapters")),
    "tests/runtime/kafka/test_connection.py::test_iam_signs_tokens_for_amazon_msk",
]
PUBLISH = """
import json, sys
from evidence_client import Evidence, KafkaPublisher

evidence = Evidence(KafkaPublisher({"bootstrap.servers": sys.argv[1]}, topics=json.loads(sys.argv[2])))
evidence.outcome("ada", "done", {"solved": True})
sys.exit(evidence.close(60))
"""


def run_with_lowest(requirements, folder, *arguments):
    """Run Python with the lower bound of each requirement, in place of the locked version."""
    pins = []
    for requirement in map(Requirement, requirements):
        [bound] = (specifier.version for specifier in requirement.specifier if specifier.operator == ">=")
        pins.append(f"{requirement.name}=={bound}")

    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--python", sys.executable, "--no-deps"]
    subprocess.run([*install, "--target", folder, *pins], check=True)
    subprocess.run([sys.executable, *arguments], cwd=ROOT, env=os.environ | {"PYTHONPATH": str(folder)}, check=True)


def test_the_python_client_publishes_with_its_lowest_dependencies(embedded, settings_for, tmp_path):
    topics = Topics(settings_for(embedded))
    run_with_lowest(PROJECT["dependencies"], tmp_path, "-c", PUBLISH, embedded, json.dumps(topics.names))
    assert [event["solved"] for _, _, event in topics.read(1)] == [True]


def test_the_extras_pass_their_tests_with_the_lowest_versions(tmp_path):
    requirements = [line for extra in PROJECT["optional-dependencies"].values() for line in extra]
    run_with_lowest(requirements, tmp_path, "-m", "pytest", "-n0", "-q", "-k", "not typescript", *TESTS_OF_EXTRAS)


def test_the_typescript_client_is_tested_with_its_lowest_versions():
    packages = json.loads((ROOT / "client-ts/package-lock.json").read_text())["packages"]
    peers = json.loads((ROOT / "client-ts/package.json").read_text())["peerDependencies"]
    assert peers == {name: f">={packages[f'node_modules/{name}']['version']}" for name in peers}
