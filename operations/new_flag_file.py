"""Formats and saves the flag files that `evidence init` and `evidence import` generate."""

import io
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from ruamel.yaml import YAML

from contracts.errors import SettingsError
from contracts.flags import Contract

TEST_LENGTH: Final = timedelta(weeks=4)

AS_GOOD_MARGIN: Final = 0.03
"""The loss that the goal `as_good` accepts by default: 3 points of a share."""


def quality_rule(primary_metric: str) -> dict[str, Any]:
    """Return the entry of `rollbackWhen` that fires if the primary metric is more than 10% worse than in control."""
    return {"worse_than_control": {"metric": primary_metric, "worseBy": "10%"}}


def format_flag_file(flag: Mapping[str, Any], experiment: Mapping[str, Any]) -> str:
    """Return the YAML, with each metric and rule on one line."""
    yaml = YAML()
    yaml.default_flow_style = None
    yaml.width = 1_000
    text = io.StringIO()
    yaml.dump({"flag": flag, "experiment": experiment}, text)
    return text.getvalue()


def save_flag_file(contract: Contract, *, overwrite: bool) -> None:
    """Write a contract's text to its file. Raises SettingsError if that fails, or would overwrite unasked."""
    file = Path(contract.file)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("w" if overwrite else "x", encoding="utf-8") as output:
            output.write(contract.text)
    except OSError as error:
        raise SettingsError(f"cannot write {file}: {error.strerror}; set EVIDENCE_FLAGS to another folder") from None
