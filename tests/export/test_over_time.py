"""The table `results_over_time` equals the manual's query, also after a correction and a deletion."""

import pytest

from contracts.wire.markers import VERSION_MARKER
from tests.support.exported_tables import Exported, forget
from tests.support.pages import blocks, docs
from tests.support.readout.releases import MINUTE, Play, metric

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

SOLVED = metric("solved", "mean", "mean", "increase", "28d", event="task_done", minimumWindow="1d")


def query_of_manual(words):
    [query] = (block.text for block in blocks("", "sql", docs("analysing")) if words in block.text)
    return query.replace("answer_test", "first").replace("'answer'", "'route'").rstrip("; \n")


@pytest.mark.parametrize("table_format", ["parquet", "delta"])
def test_the_table_follows_a_correction_and_a_deletion(tmp_path, table_format):
    play = Play(tmp_path / "lake", metrics={"solved": SOLVED}, guardrailMetrics=[])

    def report(day, number, solved, **more):
        names = f"u{number}", ("control", "candidate")[number % 2]
        play.send("outcomes", day, *names, event="task_done", eventId=f"{number}-{int(day)}", solved=solved, **more)

    for day in range(3):
        for number in range(100):
            play.expose(day + number / 200, f"u{number}", ("control", "candidate")[number % 2])
            report(day + number / 200 + MINUTE, number, solved=number % 10 < 6)
    exported = Exported(play, tmp_path / "tables", table_format)

    def candidate_by_day():
        play.work(close=False)
        exported.run()
        rows = sorted(exported.ask(query_of_manual("basis = 'calendar'")))
        plain = {(day, name): value for day, name, value in exported.ask(query_of_manual("avg(solved)"))}
        for day, control, candidate, low, high in rows:
            assert (control, candidate) == pytest.approx((plain[day, "control"], plain[day, "candidate"]))
            assert low < candidate - control < high
        last = "SELECT arg_max(effect, until_time) FROM results_over_time WHERE basis = 'cumulative'"
        assert exported.ask(last) == exported.ask("SELECT effect FROM results")
        return [row[2] for row in rows]

    assert candidate_by_day() == [0.6, 0.6]
    report(1 + 1 / 200 + MINUTE, 1, solved=False, **{VERSION_MARKER: 1})
    assert candidate_by_day() == [0.6, 0.58]
    forget(play, "u3")
    assert candidate_by_day() == pytest.approx([29 / 49, 28 / 49])
