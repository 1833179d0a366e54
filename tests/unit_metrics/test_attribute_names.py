"""Only the most frequent attributes are sketched, so names with an ID in them cannot fill the memory."""

from tests.support.readout.releases import Play
from unit_metrics.history.attribute_names import MAX_NAMES
from unit_metrics.views import read_experiment


def test_frequent_attributes_are_classified_beside_any_number_of_rare_names(tmp_path):
    play = Play(tmp_path / "lake")
    for number in range(60):
        cited = {f"doc_{number}_{page}": "cited" for page in range(10)}
        play.expose(1, f"user_{number}", "control", attributes={"tier": "pro", "visit": f"v{number}", **cited})
    play.work(close=False)

    found = read_experiment(str(play.root), "route", lambda _, history: history.survey.attributes)
    assert [*found.items()][:2] == [("tier", True), ("visit", False)]
    assert len(found) == MAX_NAMES
