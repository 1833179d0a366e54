"""Only the most frequent attributes are sketched, so names with an ID in them cannot fill the memory."""

from functools import partial

from tests.support.readout.releases import Play
from unit_metrics.experiments.attribute_names import MAX_NAMES, sketch_attributes
from unit_metrics.views import read_experiment


def test_frequent_attributes_are_classified_beside_any_number_of_rare_names(tmp_path):
    play = Play(tmp_path / "lake")
    for number in range(60):
        cited = {f"doc_{number}_{page}": "cited" for page in range(10)}
        play.expose(1, f"user_{number}", "control", attributes={"tier": "pro", "visit": f"v{number}", **cited})
    play.work(close=False)

    found = read_experiment(str(play.root), "route", lambda _, experiment: experiment.survey.attributes)
    assert [*found.items()][:2] == [("tier", True), ("visit", False)]
    assert len(found) == MAX_NAMES


def test_an_attribute_is_counted_in_facts_in_late_exposures_and_in_open_exposures(tmp_path):
    play = Play(tmp_path / "lake")
    for day, is_closed in ((3, True), (1, True), (9, False)):
        for number in range(10):
            attributes = {"tier": "pro", "visit": f"v{day}_{number}"}
            play.expose(day, f"user_{number}", "control", attributes=attributes)
        play.work(close=is_closed)

    [found] = read_experiment(
        str(play.root), "route", lambda reader, _: reader.map(partial(sketch_attributes, "route"))
    )
    assert [(found[name].uses, found[name].distinct_values) for name in ("tier", "visit")] == [(30, 1), (30, 30)]
