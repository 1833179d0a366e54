"""The guide to models that a team hosts, and the parts of its example that need no model."""

import subprocess
import sys

import pytest
import yaml

from contracts.flags import load_contract
from tests.support.pages import ROOT, Terminal, blocks, docs, exchanges, rehearse

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "real_models"
CHAPTER = "Models that you host"


def test_the_edits_of_the_guide_fit_the_file_of_its_first_command(tmp_path):
    rehearse(Terminal(tmp_path), exchanges(CHAPTER, docs("recipes")))
    content = yaml.safe_load((tmp_path / "flags" / "answer.yaml").read_text())
    names, rule = (yaml.safe_load(block.text) for block in blocks(CHAPTER, "yaml", docs("recipes")))

    content["flag"] |= names
    content["experiment"]["rollbackWhen"] |= rule
    load_contract(yaml.safe_dump(content), "answer.yaml")


def test_the_flag_file_of_the_example_is_valid():
    load_contract((EXAMPLE / "flags" / "answer.yaml").read_text(), "answer.yaml")


def test_the_example_says_how_to_get_a_missing_server(tmp_path):
    done = subprocess.run(
        [sys.executable, EXAMPLE], env={"PATH": tmp_path}, capture_output=True, text=True, check=False
    )
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.startswith("llama-server is not on the PATH; install llama.cpp")
