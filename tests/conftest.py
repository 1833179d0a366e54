"""Fixtures for all tests: brokers, a clean environment, the profiles of hypothesis."""

import atexit
import fcntl
import gc
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from contracts.errors import KafkaUnavailable
from operations.demo.broker import embedded_broker
from runtime.settings import PREFIX, Settings
from tests.support import ROOT
from tests.support.kafka.brokers import ApacheKafka, BrokerMissing, kafka_jars, shared_broker
from tests.support.kafka.own_topics import delete_own_topics, new_suffix
from tests.support.lake.object_stores import CREDENTIALS, moto_server, new_lake
from tests.support.parts import COLLECTED, Part, is_slow_file, part_of, selection_of, uses_broker
from tests.support.requirements import CI, missing

pytest_plugins = ["tests.support.durations", "tests.support.lake.declared_folders", "tests.support.shortcuts"]

LONG_FILES = (
    "tests/chaos/test_killed.py",
    "tests/chaos/test_shipped.py",
    "tests/client/test_both_clients.py",
    "tests/integration/test_compose.py",
    "tests/operations/audit/test_verify.py",
    "tests/operations/dev/test_tutorial.py",
    "tests/responder/release/test_whole_releases.py",
    "tests/export/test_histories.py",
    "tests/operations/topics/test_random_changes.py",
    "tests/readout/test_on_dask.py",
    "tests/readout/test_slices.py",
    "tests/operations/demo/test_demo.py",
    "tests/responder/respond/test_guarded.py",
)
"""These files start early, so that none of them runs alone at the end. `pytest --durations 20` lists such files."""

LONG_FILE_SPACING = 6
"""So many other files start between two long files. Several of these together would starve each other's processes."""

UNTIMED = hypothesis.settings(deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.register_profile("dev", UNTIMED, max_examples=50)
hypothesis.settings.register_profile("ci", UNTIMED, max_examples=20, derandomize=True, print_blob=True)
hypothesis.settings.register_profile(
    "weekly",
    UNTIMED,
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", "50")),
    derandomize=False,  # on a CI server, the default would override --hypothesis-seed
    print_blob=True,
)
hypothesis.settings.register_profile(
    "mutants",
    hypothesis.settings.get_profile("ci"),
    phases=[hypothesis.Phase.explicit, hypothesis.Phase.generate],  # nobody reads the failures, so none is shrunk
    report_multiple_bugs=False,
)
hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci" if CI else "dev"))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import files of slow tests for a quick run. Some need large SDKs: Anthropic's has 3,800 modules."""
    is_quick_run = config.getoption("markexpr") == "not slow"
    if is_quick_run and collection_path.match("test_*.py") and is_slow_file(collection_path):
        return True
    return None  # other plugins decide


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark tests by their fixtures, their part and their selection. Files with a broker run first, since they wait."""
    config.stash[COLLECTED] = [*items]
    for item in items:
        fixtures = getattr(item, "fixturenames", ())
        if {"apache", "own_apache", "bootstrap"} & {*fixtures}:
            item.add_marker(pytest.mark.kafka)
        if "embedded" in fixtures:
            item.add_marker(pytest.mark.embedded)
        if item.get_closest_marker("slow_variations") and any(item.callspec.indices.values()):
            item.add_marker(pytest.mark.slow)

        part = part_of(item)
        item.add_marker(pytest.mark.part(name=part.value))
        item.add_marker(pytest.mark.selection(name=selection_of(item).value))
        if part is not Part.QUICK:
            item.add_marker(pytest.mark.slow)

    items.sort(key=lambda item: not uses_broker(item))
    files = dict.fromkeys(_file_of(item) for item in items)
    ranks = {file: rank for rank, file in enumerate(files)}
    ranks |= {file: number * LONG_FILE_SPACING - 0.5 for number, file in enumerate(LONG_FILES)}
    items.sort(key=lambda item: ranks[_file_of(item)])


def _file_of(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def _disconnect_clients() -> None:
    """Free the Kafka clients in reference cycles, as after `pytest.raises`. They would log each failed reconnection."""
    gc.collect()


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the developer's own EVIDENCE_* variables out of the tests."""
    for name in os.environ:
        if name.startswith(PREFIX):
            monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def embedded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Give the address of the embedded broker, one for the whole run."""
    try:
        broker = embedded_broker(tmp_path_factory.mktemp("embedded") / "broker.log")
        with broker as bootstrap:
            yield bootstrap
            _disconnect_clients()
    except KafkaUnavailable as absent:
        missing(str(absent))


@pytest.fixture(scope="module")
def apache(shared_apache: ApacheKafka) -> Iterator[ApacheKafka]:
    """Give an Apache Kafka that other tests use too: leave it running. A file's topics are deleted after its tests."""
    yield shared_apache
    delete_own_topics(shared_apache.bootstrap)


@pytest.fixture(scope="session")
def shared_apache(
    tmp_path_factory: pytest.TempPathFactory, start_apache: Callable[[], ApacheKafka]
) -> Iterator[ApacheKafka]:
    """Give one Apache Kafka for the whole run, also if several processes run it."""
    own = tmp_path_factory.getbasetemp()
    with shared_broker(own.parent if "PYTEST_XDIST_WORKER" in os.environ else own, start_apache) as broker:
        yield broker
        _disconnect_clients()


@pytest.fixture
def own_apache(start_apache: Callable[[], ApacheKafka]) -> Iterator[ApacheKafka]:
    """Give an Apache Kafka for one test, which may stop, kill and freeze it."""
    broker = start_apache()
    yield broker
    _disconnect_clients()
    broker.kill()


@pytest.fixture(scope="session")
def start_apache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], ApacheKafka]]:
    """Give a function that starts an Apache Kafka; all of them are killed when the run ends."""
    brokers: list[ApacheKafka] = []

    def start() -> ApacheKafka:
        try:
            jars = kafka_jars()
        except BrokerMissing as absent:
            missing(str(absent))
        broker = ApacheKafka(tmp_path_factory.mktemp("apache"), jars)
        brokers.append(broker)
        broker.start()
        return broker

    yield start
    for broker in brokers:
        broker.kill()


@pytest.fixture
def bootstrap(request: pytest.FixtureRequest) -> str:
    """Give the address of Apache Kafka; on a laptop without Java or Maven, that of the embedded broker."""
    try:
        kafka_jars()
    except BrokerMissing:
        if not CI:
            return str(request.getfixturevalue("embedded"))
    broker: ApacheKafka = request.getfixturevalue("apache")
    return broker.bootstrap


@pytest.fixture
def settings_for(tmp_path: Path) -> Callable[..., Settings]:
    """Give a function that makes settings for a broker's address: new topics, a new group, a lake in `tmp_path`.

    Keyword arguments are further settings by field name.
    """
    suffix = new_suffix()

    def make(bootstrap: str, **more: Any) -> Settings:  # any field of Settings
        fields: dict[str, Any] = {
            "bootstrap_servers": bootstrap,
            "lake": tmp_path / "lake",
            "flags": tmp_path / "flags",
            "group": f"evidence-{suffix}",
            "exposures_topic": f"exposures-{suffix}",
            "outcomes_topic": f"outcomes-{suffix}",
            "guardrails_topic": f"guardrails-{suffix}",
            "signals_topic": f"rollback_signals-{suffix}",
        }
        return Settings(**(fields | more))

    return make


@pytest.fixture(scope="session")
def s3() -> Iterator[str]:
    """Give the address of an S3 server, one for the whole run."""
    with moto_server() as endpoint:
        yield endpoint


@pytest.fixture
def bucket_lake(s3: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Give the URL of a new lake on the S3 server; the environment has what a client needs."""
    for name, value in {**CREDENTIALS, "AWS_ENDPOINT_URL": s3}.items():
        monkeypatch.setenv(name, value)
    return new_lake(s3)


@pytest.fixture(scope="session")
def checkout() -> Path:
    """Give the root of the checkout."""
    return ROOT


@pytest.fixture(scope="module")
def browser():
    """Start Debian's Chromium without a window."""
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - few tests need it

    program = shutil.which("chromium")
    if program is None:
        missing("chromium is missing; install Debian's package chromium")
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=program)
        yield chromium
        chromium.close()


@pytest.fixture(scope="session")
def node():
    """Install the packages of the TypeScript client. Several test processes may ask at once."""
    program = shutil.which("node")
    version = subprocess.check_output([program, "--version"], text=True) if program else ""
    if [*map(int, re.findall(r"\d+", version))] < [26]:
        missing("the tests of the TypeScript client need Node.js 26 or newer")
    client = ROOT / "client-ts"
    with (client / "package.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (client / "node_modules" / ".package-lock.json").exists():  # npm writes it last
            subprocess.run([shutil.which("npm"), "ci"], cwd=client, check=True)


@atexit.register
def release_duckdb() -> None:
    """Empty DuckDB's modules at exit. After pytest they outlive the interpreter, which nanobind reports as leaks."""
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] in {"duckdb", "_duckdb"}:
            vars(module).clear()
