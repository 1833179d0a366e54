"""`evidence traffic` invents users only for flags without real users."""

import pytest

from tests.support.deployment.deployment import exposure
from tests.support.pipeline.lab import FLAG

TRAFFIC = "traffic", "--rate", "1", "--since", "1m", "--seconds", "0"


@pytest.mark.nightly
def test_a_flag_with_real_events_gets_no_synthetic_events(embedded, deploy):
    deployment = deploy(embedded, partitions=1)
    assert deployment.evidence(*TRAFFIC).returncode == 0
    assert deployment.evidence(*TRAFFIC).returncode == 0  # its own events are no obstacle

    deployment.publish([exposure("real", 0)])
    published = len(deployment.places())
    refusal = deployment.evidence(*TRAFFIC)
    assert (refusal.returncode, len(deployment.places())) == (2, published)
    assert "no synthetic events for route" in refusal.stderr

    deployment.read_to_end("--close-windows")
    assert {fact["unit_id"].partition("_")[0] for fact in deployment.facts()} == {"real", "synthetic"}
    (deployment.settings.flags / "trial.yaml").write_text(FLAG.replace("route", "trial"))
    beside = deployment.evidence(*TRAFFIC)
    assert (beside.returncode, "no synthetic events for route," in beside.stderr) == (0, True)
