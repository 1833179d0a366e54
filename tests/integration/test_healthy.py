"""Healthy but unusual deployments. The join, the rules, the silence watch and the readout must leave each alone.

When you add a check, add the healthy deployment that looks most like its fault.
tests/responder/respond/test_guarded.py has the faults.
"""

import pytest

from contracts.durations import DAY
from readout.result import FullReadout
from tests.support.healthy_deployment import Habits, HealthyDeployment, Phase

pytestmark = pytest.mark.slow

EVEN = Phase(6, control=30, candidate=30)
CANARY = Phase(7, control=48, candidate=12)
LOWERED = Phase(8, control=12, split=0.01)
WINNER = Phase(8, candidate=60, split=1)
JOB = [Phase(0.5, candidate=80), Phase(4.5)] * 6
OFFICE_DAY = [Phase(8 * 60, candidate=0.5), Phase(5, candidate=10), Phase(16 * 60 - 5)]
PURCHASED = {"field": "purchased", "kind": "proportion", "aggregate": "last", "missing": 0}
DEFAULT_RULE = "{for: 20m}"  # `rollBack: true` is not for a service whose traffic stops

CATALOGUE = {
    # Changes of the split
    "a canary is lowered to 1%": Habits([EVEN, LOWERED]),
    "a canary is lowered to 1%, with an unknown split": Habits([EVEN, LOWERED], reads_split=False),
    "a ramp down": Habits([EVEN, Phase(4, control=54, candidate=6, split=0.1), Phase(7, control=60, split=0)]),
    "a winner gets all users before its file is edited": Habits([EVEN, WINNER]),
    "a winner gets all users, with an unknown split": Habits([EVEN, WINNER], reads_split=False),
    "services cache the flag for five minutes": Habits(
        [Phase(1, control=60), Phase(5, control=60, split=0.5), EVEN], split=0
    ),
    "services cache a canary's 1% for five minutes": Habits(
        [Phase(1, control=30), Phase(5, control=30, split=0.5), EVEN], split=0.01
    ),
    "a late deploy, before which the service publishes nothing": Habits([Phase(60), CANARY], split=0.2),
    "a late deploy, before which all users get control": Habits(
        [Phase(20, control=30), CANARY], split=0.2, telemetry_rule=DEFAULT_RULE, allowed_pages=1
    ),
    # Rhythms of traffic
    "the canary's one customer goes home": Habits(
        [Phase(6, control=60, candidate=10), Phase(8, control=60)], split=0.15, reads_split=False
    ),
    "a job every five minutes": Habits(JOB, split=1, telemetry_rule=DEFAULT_RULE, allowed_pages=3),
    "a job, with an unknown split": Habits(JOB, split=1, telemetry_rule=DEFAULT_RULE, reads_split=False),
    "office hours": Habits([Phase(8 * 60, 0.5, 0.5), EVEN, Phase(16 * 60 - 6)] * 2, telemetry_rule=DEFAULT_RULE),
    "office hours of a winner": Habits(OFFICE_DAY * 2, split=1, telemetry_rule=DEFAULT_RULE, allowed_pages=1),
    "few large accounts, some of which take a break": Habits([EVEN, Phase(8, control=30), EVEN], accounts=4),
    "daily exports, and a long weekend": Habits([Phase(8 * 24 * 60, 0.02, 0.02)], export_days=[1, 2, 7, 8]),
    # Several teams
    "a model flag and a prompt flag share each request": Habits([Phase(8, 40, 40)], has_prompt_flag=True),
    # Forms of events
    "Go's unset event_id": Habits([EVEN], fields={"event_id": 0}),
    "a concert's ID in event_id": Habits([EVEN], fields={"event_id": 117}, accounts=100),
    "an event only for a purchase": Habits(
        shop_events=lambda buys: [{"purchased": True}] * buys, shop_metric=PURCHASED
    ),
    "a purchase among page views": Habits(
        shop_events=lambda buys: [{}, {"purchased": True} if buys else {}, {}], shop_metric=PURCHASED
    ),
    "a text that only some outcomes have, and a version in all": Habits(
        shop_events=lambda buys: [{"eventId": "cart", "evidence.version": 0} | ({} if buys else {"status": "left"})],
        shop_metric={"where": {"status": {"not": "left"}}, "kind": "proportion", "aggregate": "happened"},
    ),
    "an optional rating": Habits(
        shop_events=lambda buys: [{"rating": 5} if buys else {}],
        shop_metric={"field": "rating", "kind": "mean", "aggregate": "mean"},
    ),
}


@pytest.mark.nightly(except_for=["a ramp down"])
@pytest.mark.parametrize("habits", CATALOGUE.values(), ids=CATALOGUE)
def test_a_healthy_deployment_is_left_alone(tmp_path, monkeypatch, habits):
    deployment = HealthyDeployment(tmp_path, monkeypatch, habits)
    deployment.play()
    assert len(deployment.pages) <= habits.allowed_pages, deployment.pages
    assert not [record for record in deployment.topics.logs["rollback_signals"][0] if b'"severe"' in record.value]

    for readout in map(deployment.readout, deployment.book.flags):
        assert readout.proposal not in {"pause", "roll_back"}, readout.reasons
        rows = readout.metrics if isinstance(readout, FullReadout) else ()
        assert not [row.name for row in rows if row.verdict in {"unfit", "worse"}]

    deployment.time += 7 * DAY
    deployment.run_worker_once()
    published = tuple(len(deployment.topics.logs[topic][0]) for topic in ("exposures", "outcomes"))
    assert deployment.ask("SELECT reason, count(*) FROM unjoined GROUP BY reason") == []
    assert deployment.ask("SELECT sum(exposures), sum(outcomes) FROM facts WHERE clean") == [published]
