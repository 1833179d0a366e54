"""Commands print UTF-8 in any locale, and refuse arguments that the locale cannot read."""

import pytest

from tests.support.commands import run
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import joined

pytestmark = pytest.mark.slow


@pytest.mark.nightly
@pytest.mark.parametrize("form", [(), ("--csv",), ("--json",)])
def test_output_is_utf8_in_any_locale(tmp_path, form) -> None:
    variables = {"EVIDENCE_LAKE": str(joined(tmp_path, Lab())), "PYTHONIOENCODING": "ascii"}
    assert "Résolu → 😀" in run(variables, "query", "SELECT 'Résolu → 😀' AS text", *form).stdout


def test_an_id_that_is_not_valid_text_is_refused(tmp_path) -> None:
    refused = run({"EVIDENCE_LAKE": str(tmp_path)}, "forget", "\udcb3ukasz")
    assert (refused.returncode, "write it in UTF-8" in refused.stderr) == (2, True)
