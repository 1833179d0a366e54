"""Progress appears only on a terminal, and only for a command that takes a while."""

import io
import sys

import pytest

from cli.progress import delayed_progress
from tests.support.waiting import until


class Terminal(io.StringIO):
    """Keeps what a terminal would get."""

    def isatty(self):
        return True


def test_a_slow_command_shows_its_step_and_how_far_it_is(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    with delayed_progress(after=0) as show:
        show("Reading outcomes", 0.4)
        until(lambda: "Reading outcomes" in terminal.getvalue() and "40%" in terminal.getvalue())


@pytest.mark.parametrize(("stream", "after"), [(Terminal, 60), (io.StringIO, 0)], ids=["quick", "no terminal"])
def test_progress_is_hidden_for_quick_commands_and_without_a_terminal(monkeypatch, stream, after):
    monkeypatch.setattr(sys, "stderr", written := stream())
    with delayed_progress(after) as show:
        show("Reading outcomes", 0.4)
    assert written.getvalue() == ""
