"""The wheel installs one package, which works beside a user's packages that are named like ours.

The demo and its worker run from the wheel in `test_demo.py`.
"""

import ast
import json
import re
import subprocess
from importlib import import_module
from pathlib import Path
from urllib.request import urlopen

import pytest

from hatch_build import PACKAGES, prefix_imports
from readout.show.web.manual import manual_pages
from tests.support import ROOT
from tests.support.installation import installed
from tests.support.readout.lakes import Unit, written

IMPORT_STARTS = ("import ", "from ", "try:\n    from ")
MODULES = {"cli", "cli.main", "readout", "sinks", "sinks.views"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from sinks.views import connect", "from evidence_pipeline.sinks.views import connect"),
        ("def f():\n    from cli import main\n", "def f():\n    from evidence_pipeline.cli import main\n"),
        ("from cli import (\r\n    main,\r\n)", "from evidence_pipeline.cli import (\r\n    main,\r\n)"),
        (
            "é = 'cli'; from cli import a; from cli import b",
            "é = 'cli'; from evidence_pipeline.cli import a; from evidence_pipeline.cli import b",
        ),
    ],
)
def test_imports_get_the_prefix_on_their_own_line(source, expected):
    assert prefix_imports(source.encode(), "a.py", MODULES) == expected.encode()


@pytest.mark.parametrize(
    "source",
    [
        "from client import a",
        "from .cli import a",
        "import signal",
        '"""For example:\n\nfrom sinks.views import connect\n"""',
        "name = 'readout.html'",
        "command = [python, '-m', 'evidence_pipeline', 'readout']",
        "logger = f'{PREFIX}cli.main'",
    ],
)
def test_other_code_stays_as_it_is(source):
    assert prefix_imports(source.encode(), "a.py", MODULES) == source.encode()


@pytest.mark.parametrize(
    "line",
    [
        "import sinks.views",
        "import os, cli as c",
        "module = 'cli.main'",
        "function = 'sinks.views.connect'",
        "entry_point = 'cli.main:command'",
        "module = f'cli.{name}'",
        "resources.files('readout')",
        "import_module('cli')",
        "command = [python, '-m', 'cli']",
        "command = f'{python} -m cli.main'",
        "script = 'from cli.main import command; command()'",
        "script = 'import sys; import cli'",
    ],
)
def test_the_build_refuses_a_module_name_that_it_cannot_prefix(line):
    with pytest.raises(ValueError, match=r"a\.py:2: .* use `from \.\.\. import`"):
        prefix_imports(f"\n{line}".encode(), "a.py", MODULES)


@pytest.mark.parametrize(("module", "name"), [("contracts.events", "Exposure"), ("sinks.views", "connect")])
def test_the_documented_module_names_also_work_in_a_checkout(module, name):
    assert f"`evidence_pipeline.{module}." in (ROOT / "docs/upgrading.md").read_text()
    assert getattr(import_module(f"evidence_pipeline.{module}"), name) is getattr(import_module(module), name)


@pytest.fixture(scope="module")
def evidence(tmp_path_factory):
    return installed(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def lake(tmp_path_factory):
    units = [Unit(f"u{number}", ("control", "candidate")[number % 2], number, resolved=True) for number in range(60)]
    return written(tmp_path_factory.mktemp("lake") / "lake", units)


@pytest.fixture
def python(evidence, tmp_path):
    """Give a function that runs a script in `tmp_path` with the wheel, and returns its output."""

    def run(script):
        (tmp_path / "script.py").write_text(script)
        command = [evidence.with_name("python"), "-E", "script.py"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.strip()

    return run


@pytest.mark.slow
def test_the_wheel_installs_one_package(evidence, checkout):
    [record] = evidence.parents[1].glob("lib/*/site-packages/evidence_pipeline-*.dist-info/RECORD")
    files = {line.split(",")[0] for line in record.read_text().splitlines() if ".dist-info/" not in line}

    def files_in(folder):
        paths = [path for path in (checkout / folder).rglob("*") if path.is_file() and "__pycache__" not in path.parts]
        return {str(path.relative_to(checkout)) for path in paths}

    nested = {f"evidence_pipeline/{file}" for folder in (*PACKAGES, "docs") for file in files_in(folder)}
    pages = {f"evidence_pipeline/{file.relative_to(checkout)}" for file in manual_pages().values()}
    assert files == files_in("evidence_pipeline") | nested | pages | {"../../../bin/evidence"}


@pytest.mark.slow
def test_every_module_and_command_loads_without_a_top_level_name(python):
    script = f"""
import importlib, pkgutil, sys, evidence_pipeline
for module in pkgutil.walk_packages(evidence_pipeline.__path__, "evidence_pipeline."):
    importlib.import_module(module.name)
from evidence_pipeline.cli.main import COMMANDS, load_command
assert all(map(load_command, COMMANDS))
print(sys.modules.keys() & {PACKAGES})
"""
    assert python(script) == "set()"


@pytest.mark.nightly
@pytest.mark.slow
def test_the_documented_modules_have_the_classes_of_the_api(python, lake):
    script = f"""
import evidence_pipeline.contracts.events
from contextlib import closing
from evidence_pipeline.sinks.views import connect
assert evidence_pipeline.contracts.events.json_schema("exposure")["title"] == "Exposure"
try:
    connect("no-lake")
except evidence_pipeline.EvidenceError:
    with closing(connect({str(lake)!r})) as connection:
        print(len(connection.sql("FROM comparison_answers").fetchall()))
"""
    assert python(script) == "60"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("file", ["__init__.py", "train.py"])
@pytest.mark.parametrize("folder", [".", "editable"])
def test_the_api_works_beside_user_packages_of_the_same_names(python, lake, tmp_path, folder, file):
    """A script's folder is searched before the wheel, and an editable project after it."""
    for package in PACKAGES:
        (tmp_path / folder / package).mkdir(parents=True)
        (tmp_path / folder / package / file).write_text("OWNER = 'user'")
    modules = [f"{package}.{Path(file).stem}".removesuffix(".__init__") for package in PACKAGES]
    script = f"""
import importlib, sys
sys.path.append({str(tmp_path / folder)!r})
import contracts, evidence_pipeline
lake = evidence_pipeline.open_lake({str(lake)!r})
assert lake.readout("answers")._repr_html_()
print(*{{importlib.import_module(name).OWNER for name in {modules}}}, len(lake.units("answers")))
"""
    assert python(script) == "user 60"


@pytest.mark.slow
def test_a_new_process_can_unpickle_our_functions(python):
    script = """
import multiprocessing
from evidence_pipeline.contracts.events import json_schema
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(json_schema, ["outcome"])["title"])
"""
    assert python(script) == "Outcome"


@pytest.mark.nightly
@pytest.mark.slow
def test_the_server_has_its_pages_and_the_manual(evidence, lake, tmp_path):
    command = [evidence, "serve", "--port", "0"]
    variables = {"EVIDENCE_LAKE": str(lake), "EVIDENCE_BOOTSTRAP_SERVERS": "127.0.0.1:1"}
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True) as server:
        try:
            address = re.search(r"http://[\d.:]+", server.stdout.readline())[0]
            urlopen(f"{address}/api/readouts/answers").close()  # noqa: S310 - waits for the readout
            for path, text in {"/": "answers", "/answers": "resolved", "/docs/alerts": "<h1"}.items():
                with urlopen(address + path) as page:  # noqa: S310 - our own server
                    assert text in page.read().decode()
        finally:
            server.kill()


@pytest.mark.nightly
@pytest.mark.slow
def test_loggers_keep_their_names_and_levels(python):
    script = """
import logging, sys
from evidence_pipeline.pipeline import worker
from evidence_pipeline.pipeline.read import consumer
from evidence_pipeline.runtime.logs import configure
from evidence_pipeline.runtime.settings import Settings
sys.stderr = sys.stdout
configure(Settings(log_format="json"))
logging.getLogger(consumer.__name__).info("routine detail")
worker.log.info("started")
"""
    assert json.loads(python(script))["logger"] == "pipeline.worker"


@pytest.mark.nightly
@pytest.mark.slow
def test_the_imports_of_all_examples_work(python):
    examples = ROOT / "examples"
    with_own_packages = examples / "real_models"  # `make real-models` installs them
    trees = [ast.parse(file.read_text()) for file in examples.rglob("*.py") if file.parent != with_own_packages]
    imports = [node for tree in trees for node in tree.body if ast.unparse(node).startswith(IMPORT_STARTS)]
    path = [str(ROOT / "client"), str(examples / "rollback_loop")]
    script = [f"import sys; sys.path += {path}", *map(ast.unparse, imports), "print(embedded_broker.__module__)"]
    assert python("\n".join(script)) == "evidence_pipeline.operations.demo.broker"
