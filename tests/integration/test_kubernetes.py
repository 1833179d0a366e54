"""The manifests in deploy/kubernetes are valid, and their commands run."""

import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from export.process import PORT as EXPORT_PORT
from responder.respond.metrics import PORT as RESPONDER_PORT
from runtime.settings import Settings
from sinks.storage import open_storage
from tests.support.commands import environment, run, running
from tests.support.deployment.kubernetes import assert_valid
from tests.support.http_requests import get
from tests.support.kafka.brokers import ApacheKafka
from tests.support.ports import free_port
from tests.support.readout.dask_cluster import parse_dask_command
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

STARTED_S: Final = 120.0


@pytest.fixture(scope="module")
def manifests(checkout: Path) -> Path:
    return checkout / "deploy" / "kubernetes"


@pytest.fixture(scope="module")
def kustomization(manifests: Path) -> dict[str, Any]:
    return dict(yaml.safe_load((manifests / "kustomization.yaml").read_text()))


@pytest.fixture(scope="module")
def resources(manifests: Path, kustomization: dict[str, Any]) -> dict[str, Any]:
    """Give the resources of the workers by kind."""
    files = [file for file in kustomization["resources"] if file not in {"serve.yaml", "respond.yaml", "export.yaml"}]
    found = [each for file in files for each in documents((manifests / file).read_text())]
    return {
        each["kind"]: each for each in found if each["metadata"]["name"] not in {"evidence-respond", "evidence-export"}
    }


def documents(text: str) -> Iterator[dict[str, Any]]:
    yield from yaml.safe_load_all(text)


def test_no_pod_asks_for_more_disk_than_gke_autopilot_allows(manifests: Path) -> None:
    text = "".join(path.read_text() for path in manifests.glob("*.yaml"))
    assert max(map(int, re.findall(r"(?:ephemeral-storage|sizeLimit): (\d+)Gi", text))) <= 10


@pytest.mark.slow
def test_manifests_are_valid(resources: dict[str, Any]) -> None:
    for resource in resources.values():
        assert_valid(resource)


@pytest.mark.slow
def test_the_documented_command_makes_a_valid_resource_of_the_alerts(checkout: Path) -> None:
    page = (checkout / "docs" / "deploying.md").read_text()
    (command,) = re.findall(r"^\$ (.*alerts.*) \| kubectl apply -f -$", page, re.MULTILINE)
    made = subprocess.run(["sh", "-c", command], cwd=checkout, capture_output=True, text=True, check=True)  # noqa: S607
    (rules,) = documents(made.stdout)
    assert_valid(rules)
    monitors = documents((checkout / "deploy" / "kubernetes" / "monitoring.yaml").read_text())
    assert [monitor["metadata"]["labels"] for monitor in monitors] == [rules["metadata"]["labels"]] * 3  # the selector
    assert rules["spec"] == yaml.safe_load((checkout / "monitoring" / "prometheus" / "alerts.yml").read_text())


@pytest.mark.slow
@pytest.mark.parametrize(("name", "port"), [("respond", RESPONDER_PORT), ("export", EXPORT_PORT)])
def test_a_process_is_probed_and_scraped_as_its_alerts_expect(manifests: Path, name: str, port: int) -> None:
    (deployment,) = documents((manifests / f"{name}.yaml").read_text())
    monitors = documents((manifests / "monitoring.yaml").read_text())
    (monitor,) = (each for each in monitors if each["metadata"]["name"] == f"evidence-{name}")
    assert_valid(deployment)
    assert_valid(monitor)
    pod = deployment["spec"]["template"]
    (container,), (endpoint,) = pod["spec"]["containers"], monitor["spec"]["podMetricsEndpoints"]
    assert monitor["spec"]["selector"]["matchLabels"] == pod["metadata"]["labels"]
    assert container["ports"] == [{"name": endpoint["port"], "containerPort": port}]
    assert container["livenessProbe"]["httpGet"] == {"path": "/livez", "port": endpoint["port"]}
    assert endpoint["relabelings"] == [{"targetLabel": "job", "replacement": f"evidence-{name}"}]


def test_labels_and_names_match_between_the_manifests(resources: dict[str, Any], kustomization: dict[str, Any]) -> None:
    pod = resources["Deployment"]["spec"]["template"]
    monitor, scaled = resources["PodMonitor"]["spec"], resources["ScaledObject"]["spec"]
    labels = pod["metadata"]["labels"]
    assert labels[monitor["jobLabel"]] == "evidence"  # as the alerts call it
    assert monitor["selector"]["matchLabels"].items() <= labels.items()
    assert resources["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"] == labels
    (trigger,) = scaled["triggers"]
    assert trigger["metadata"]["bootstrapServersFromEnv"] in literals(kustomization)
    assert trigger["metadata"]["consumerGroup"] == Settings().group
    assert trigger["metadata"]["lagThreshold"] == str(Settings().max_buffered_rows)


@pytest.fixture
def variables(
    kustomization: dict[str, Any],
    apache: ApacheKafka,
    bucket_lake: str,
    settings_for: Callable[..., Settings],
) -> Callable[[dict[str, Any]], dict[str, str]]:
    """Give a function that returns the environment of a container, with this test's addresses and names."""
    own = environment(settings_for(apache.bootstrap, lake=bucket_lake, web_port=free_port()))

    def of(container: dict[str, Any]) -> dict[str, str]:
        defined = literals(kustomization)
        defined |= {each["name"]: each.get("value", "127.0.0.1") for each in container.get("env", ())}
        here = {
            name: value for name, value in own.items() if name in defined or re.search("TOPIC|GROUP|FLAGS|PORT", name)
        }
        return defined | here

    return of


def test_the_commands_in_the_manifests_run(
    resources: dict[str, Any],
    variables: Callable[[dict[str, Any]], dict[str, str]],
    bucket_lake: str,
    checkout: Path,
    tmp_path: Path,
) -> None:
    """The pod creates the topics; then the worker answers its probes, and stops within its grace period."""
    mount(checkout / "examples" / "support_answer_model_route.yaml", tmp_path / "flags")
    pod = resources["Deployment"]["spec"]["template"]["spec"]
    (topics,), (worker,) = pod["initContainers"], pod["containers"]
    made = run(variables(topics), *topics["args"])
    assert made.returncode == 0, made.stderr
    log, port = tmp_path / "worker.log", variables(worker)["EVIDENCE_WEB_PORT"]
    with running(variables(worker), *worker["args"], log=log) as process:
        for name in ("startupProbe", "livenessProbe", "readinessProbe"):
            until(partial(answers, port, worker[name]["httpGet"]["path"]), STARTED_S, name)
        assert answers(port, "/metrics")
        process.send_signal(signal.SIGTERM)
        assert process.wait(pod["terminationGracePeriodSeconds"]) == 0, log.read_text()
    assert open_storage(bucket_lake).exists("lake.json")

    (deployment,) = documents((checkout / "deploy" / "kubernetes" / "respond.yaml").read_text())
    assert_valid(deployment)
    (responder,) = deployment["spec"]["template"]["spec"]["containers"]
    log = tmp_path / "respond.log"
    with running(variables(responder), *responder["args"], log=log) as process:
        until(lambda: "Following" in log.read_text(), STARTED_S, "the responder")
        process.send_signal(signal.SIGTERM)
        assert process.wait(STARTED_S) == 0, log.read_text()

    (deployment,) = documents((checkout / "deploy" / "kubernetes" / "export.yaml").read_text())
    (export,) = deployment["spec"]["template"]["spec"]["containers"]
    assert "TABLES_URL" in variables(export)
    tables, log = f"{bucket_lake}-tables", tmp_path / "export.log"
    arguments = [word.replace("$(TABLES_URL)", tables) for word in export["args"]]
    with running(variables(export), *arguments, log=log) as process:
        until(lambda: open_storage(tables).exists(f"results/_delta_log/{1:020}.json"), STARTED_S, "the export")
        assert answers(port, export["livenessProbe"]["httpGet"]["path"])
        process.send_signal(signal.SIGTERM)
        assert process.wait(STARTED_S) == 0, log.read_text()


@pytest.mark.slow
def test_the_pages_need_a_password(manifests: Path, kustomization: dict[str, Any], tmp_path: Path) -> None:
    assert "serve.yaml" in kustomization["resources"]
    deployment, service = documents((manifests / "serve.yaml").read_text())
    assert_valid(deployment)
    assert_valid(service)
    pod = deployment["spec"]["template"]
    assert service["spec"]["selector"] == pod["metadata"]["labels"]

    (container,) = pod["spec"]["containers"]
    port = str(free_port())
    arguments = [*container["args"], "--host", "127.0.0.1", "--port", port]
    password = container["env"][0]["name"]
    variables = {"EVIDENCE_LAKE": str(tmp_path)}
    assert run(variables | {password: ""}, *arguments).returncode == 2
    with running(variables | {password: "secret"}, *arguments, log=tmp_path / "log") as process:
        for name in ("livenessProbe", "readinessProbe"):
            until(partial(answers, port, container[name]["httpGet"]["path"]), STARTED_S, name)
        assert not answers(port, "/docs/alerts")
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0


@pytest.mark.slow
def test_the_optional_dask_cluster_is_valid_connected_and_closed_to_other_pods(manifests: Path) -> None:
    scheduler, service, workers, policy = found = [*documents((manifests / "dask.yaml").read_text())]
    for resource in found:
        assert_valid(resource)

    pods = [deployment["spec"]["template"] for deployment in (scheduler, workers)]
    scheduler_options, worker_options = (
        parse_dask_command([*container["command"], *container["args"]])
        for pod in pods
        for container in pod["spec"]["containers"]
    )
    address = f"tcp://{service['metadata']['name']}:{service['spec']['ports'][0]['port']}"
    assert service["spec"]["selector"] == pods[0]["metadata"]["labels"]
    assert int(scheduler_options["port"]) == pods[0]["spec"]["containers"][0]["ports"][0]["containerPort"]
    assert worker_options["scheduler"] == address
    assert f"# - EVIDENCE_DASK_SCHEDULER={address}\n" in (manifests / "kustomization.yaml").read_text()

    for label in policy["spec"]["podSelector"]["matchExpressions"]:
        assert {pod["metadata"]["labels"][label["key"]] for pod in pods} == {*label["values"]}


def literals(kustomization: dict[str, Any]) -> dict[str, str]:
    """Return the settings that all containers get from the generated ConfigMap."""
    (generated,) = kustomization["configMapGenerator"]
    return dict(each.split("=", 1) for each in generated["literals"])


def mount(file: Path, directory: Path) -> None:
    """Put the file into a new directory as a kubelet mounts a ConfigMap: behind two symbolic links."""
    (directory / "..2026_12_17").mkdir(parents=True)
    (directory / "..2026_12_17" / file.name).write_text(file.read_text())
    (directory / "..data").symlink_to("..2026_12_17")
    (directory / file.name).symlink_to(Path("..data") / file.name)


def answers(port: str, path: str) -> bool:
    try:
        return get(f"http://127.0.0.1:{port}{path}", timeout_s=10).status == 200
    except OSError:
        return False
