"""A release waits for a readout that fails, and rollbacks do not."""

import pytest

from operations.readout_jobs.compute import ComputedReadout
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import ScriptedRehearsal

pytestmark = pytest.mark.slow


class FailingRehearsal(ScriptedRehearsal):
    """Its readouts fail until the test says otherwise."""

    is_failing = True

    def compute(self, flag_key):
        return ComputedReadout(None, 0) if self.is_failing else super().compute(flag_key)

    def failing_readouts(self):
        return self.process.metric("failing_readouts")


def test_a_release_takes_no_step_without_a_readout_but_is_rolled_back(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = FailingRehearsal(tmp_path, flag, "canary: 5%, test: 14d, automatic: [canary, ab]")
        release.respond()
        assert (release.steps, flag.served(), release.failing_readouts()) == ([], set(), 1)

        release.is_failing = False
        release.respond()
        assert (bool(flag.served()), release.failing_readouts()) == (True, 0)

        release.is_failing = True
        release.raise_signal()
        release.respond()
        assert flag.served() == set()
