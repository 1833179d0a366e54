"""The hint for a missing extra fits the installer."""

import sys

import pytest

from sinks.extras import install_hint
from tests.support.pages import ROOT


@pytest.mark.parametrize(
    ("marker", "command"),
    [
        ("tool/uv-receipt.toml", f"uv tool install 'evidence-pipeline[cloud,demo] @ {ROOT.as_uri()}'"),
        ("archive-v0/x/pyvenv.cfg", f"uvx --from 'evidence-pipeline[cloud] @ {ROOT.as_uri()}' evidence"),
        ("tool/pipx_metadata.json", "pipx runpip tool install 'evidence-pipeline[cloud]'"),
        ("venv/pyvenv.cfg", f"{sys.executable} -m pip install 'evidence-pipeline[cloud]'"),
    ],
)
def test_the_hint_names_the_installer(tmp_path, monkeypatch, marker, command):
    file = tmp_path / marker
    file.parent.mkdir(parents=True)
    file.write_text('[tool]\nrequirements = [{name = "evidence-pipeline", extras = ["demo"]}]')
    monkeypatch.setattr(sys, "prefix", str(file.parent))
    assert install_hint("cloud").startswith(f"run: {command}")
