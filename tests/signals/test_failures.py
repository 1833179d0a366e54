"""Which errors of background tasks are logged."""

import pytest

from signals.failures import Failures


@pytest.mark.parametrize(
    ("message", "levels"),
    [
        ("cannot schedule new futures after shutdown", ["ERROR"]),
        ("cannot schedule new futures after interpreter shutdown", []),
    ],
)
def test_an_error_is_a_bug_unless_the_exit_of_the_process_has_caused_it(caplog, message, levels):
    with Failures().attempt("update the readouts"):
        raise RuntimeError(message)
    assert [record.levelname for record in caplog.records] == levels
