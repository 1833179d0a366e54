"""`units.counts_until` says when a test has ended."""

import pytest

from tests.support.exported_tables import Exported
from tests.support.readout.releases import Play, at

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_events_count_until_the_candidate_loses_its_traffic(tmp_path, is_rolled_back):
    play = Play(tmp_path / "lake")
    for number in range(800):
        day = number / 100
        has_candidate = number % 2 and not (is_rolled_back and day >= 4)
        play.call(day, f"user_{number}", "candidate" if has_candidate else "control")
    play.work()
    exported = Exported(play, tmp_path / "tables")
    exported.run()

    [(until,)] = exported.ask("SELECT DISTINCT epoch(counts_until) FROM units")
    assert until == (pytest.approx(at(4).timestamp(), rel=0, abs=3600) if is_rolled_back else None)
