"""The readout says what workers saw of a field that lost its values, instead of guessing that it was renamed."""

from dataclasses import replace

import pytest

from readout.decide.readout import readout
from readout.observed import ObservedSignal
from tests.support.readout.lakes import BEGIN
from tests.support.readout.observations import observation

WINNER = {"candidate": {"solved": 0.7}}


def with_warning(observed, field, *, holds):
    summary = f"the field {field} in done is NaN"
    signal = ObservedSignal(
        id="1",
        time=BEGIN,
        variation=None,
        severity="warning",
        summary=summary,
        ended=None,
        is_severe_issue=False,
        holds=holds,
        rule=f"field:done.{field}",
    )
    return readout(replace(observed, signals=[signal]))


def data_quality(result):
    return next(proof for proof in result.proofs if proof.name == "evidence")


@pytest.mark.parametrize(
    ("field", "holds", "expands"), [("solved", True, False), ("solved", False, True), ("cost", True, True)]
)
def test_a_deciding_metric_without_values_holds_the_release_while_that_lasts(field, holds, expands):
    result = with_warning(observation(WINNER, margins={"reopened": 0.05, "refunds": 0.05}), field, holds=holds)
    assert (result.proposal == "expand") == expands
    assert (f"The field {field} in done is NaN." in data_quality(result).text) != expands


def test_missing_values_are_explained_by_an_earlier_warning():
    observed = observation(WINNER, known={"solved": 0.5})
    assert "was the field renamed?" in data_quality(readout(observed)).text
    explained = data_quality(with_warning(observed, "solved", holds=False))
    assert (explained.status, "is NaN" in explained.text, "renamed" in explained.text) == ("broken", True, False)
