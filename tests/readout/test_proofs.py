"""A candidate with a better primary metric is expanded only if all four proofs are shown."""

import pytest

from contracts.times import to_microseconds
from signals.store import QUIET_PERIOD, Acknowledgement, SignalStore
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, row, said, status
from tests.support.readout.scenarios import better, guarded
from tests.support.signals.example import SIGNAL

REFUNDED = metric(None, "proportion", "happened", "decrease", event="refund", margin=0.1)
BY_CUSTOMER = REFUNDED | {"unit": "customer_id", "window": "2d"}


def test_imbalanced_attributes_break_the_assignment_proof(tmp_path):
    play = Play(tmp_path, attributes=["plan"])
    for day, unit, variation, rate in better(play):
        is_pro = play.rng.random() < (0.5 if variation == "candidate" else 0.3)
        play.call(day, unit, variation, rate, ran={"attributes": {"plan": "pro" if is_pro else "free"}})
    result = play.read()
    assert (result.proposal, status(result, "assignment")) == ("pause", "broken")
    assert "The variations differ at entry" in said(result)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("is_by_account", "assignment"), [(True, "broken"), (False, "shown")])
def test_assigning_many_small_accounts_as_a_whole_breaks_the_assignment_proof(tmp_path, is_by_account, assignment):
    play = Play(tmp_path, attributes=["account"])
    for day, unit, variation, rate in better(play, count=1_200):
        account = f"{play.rng.integers(60)} {variation if is_by_account else play.rng.integers(2)}"
        play.call(day, unit, variation, rate, ran={"attributes": {"account": account}})
    assert status(play.read(), "assignment") == assignment


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "share", "execution"),
    [("failed", 0.2, "broken"), ("cancelled", 0.2, "broken"), ("failed", 0.018, "not_shown")],
)
def test_unanswered_calls_count_against_the_execution_proof(tmp_path, mark, share, execution):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate, ran={mark: bool(variation == "candidate" and play.rng.random() < share)})
    result = play.read()
    assert status(result, "execution") == execution
    assert result.proposal != "expand"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("ran", "contrast"), [({"modelRoute": "gpt-4o"}, 0.4), ({"fallbackUsed": True}, 0.4), ({}, 1)])
def test_calls_that_ran_another_route_lower_the_contrast(tmp_path, ran, contrast):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate, ran=ran if variation == "candidate" and play.rng.random() < 0.6 else {})
    result = play.read()
    assert row(result, "cost").contrast == pytest.approx(contrast, abs=0.04)
    assert result.proposal == ("expand" if contrast == 1 else "continue")


@pytest.mark.slow
def test_non_inferiority_cannot_be_shown_if_customers_see_both_variations(tmp_path):
    play = guarded(tmp_path, refunded=BY_CUSTOMER)
    for number, (day, unit, variation, rate) in enumerate(better(play, count=4_000)):
        play.call(day, unit, variation, rate, ran={"attributes": {"customer_id": f"c{number // 6}"}})
    result = play.read()
    assert (result.proposal, status(result, "execution")) == ("continue", "not_shown")
    assert "each customer_id sees both variations" in said(result)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("attributes", "problem"),
    [
        (lambda unit: {"customerId": unit}, "no exposure has the attribute customer_id; exposures have: customerId"),
        (
            lambda unit: {"customer_id": unit if unit.endswith("0") else "undefined"},
            "90% of the units have the customer_id 'undefined'",
        ),
    ],
)
def test_an_unusable_customer_attribute_is_reported(tmp_path, attributes, problem):
    play = guarded(tmp_path, refunded=BY_CUSTOMER)
    for day, unit, variation, rate in better(play, count=1_000):
        play.call(day, unit, variation, rate, ran={"attributes": attributes(unit)})
    result = play.read()
    assert result.proposal == "continue"
    assert problem in said(result)


@pytest.mark.nightly
@pytest.mark.slow
def test_a_customer_who_logs_in_at_the_second_call_counts(tmp_path):
    play = guarded(tmp_path, refunded=BY_CUSTOMER)
    for day, unit, variation, rate in better(play, count=100):
        play.call(day, unit, variation, rate)
        play.expose(day + 2 * MINUTE, unit, variation, attributes={"customer_id": f"c{unit}"})
        play.send("outcomes", day + 5 * MINUTE, f"c{unit}", None, event="refund")
    assert row(play.read(), "refunded").value == 1
    assert play.ask("SELECT min(refunded), count(refunded) > 50 FROM units_route") == [(1, True)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("delivers", "evidence", "text"),
    [
        pytest.param(lambda day: day > 2, "shown", "", id="starts late"),
        pytest.param(lambda day: day < 5.3, "shown", "", id="runs at night"),
        pytest.param(
            lambda day: day < 4,
            "not_shown",
            "No data for refunded has arrived for units that entered since 11 June",
            id="has stopped",
        ),
        pytest.param(lambda day: not 1 < day < 5, "not_shown", "covers only 33%", id="lacks most days"),
    ],
)
def test_a_missing_row_is_a_zero_only_while_its_source_delivers(tmp_path, delivers, evidence, text):
    play = guarded(tmp_path, refunded=REFUNDED)
    for day, unit, variation, rate in better(play, days=6, count=2_400):
        play.call(day, unit, variation, rate)
        if delivers(day) and play.rng.random() < 0.3:
            play.send("outcomes", day + MINUTE, unit, None, event="refund")
    result = play.read()
    assert row(result, "refunded").control_value == pytest.approx(0.3, abs=0.05)
    assert status(result, "evidence") == evidence
    assert text in said(result)


@pytest.mark.nightly
@pytest.mark.slow
def test_a_source_whose_ids_change_is_reported_as_unmatched_instead_of_silent(tmp_path):
    play = guarded(tmp_path, refunded=REFUNDED)
    for day, unit, variation, rate in better(play, days=6, count=1_200):
        play.call(day, unit, variation, rate)
        if play.rng.random() < 0.3:
            play.send("outcomes", day + MINUTE, unit if day < 4 else f"crm-{unit}", None, event="refund")
    text = said(play.read())
    assert "have arrived, but match no unit" in text
    assert "one row has the ID 'crm-u1" in text


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("missing", "is_left_out"), [({8, 9, 10}, True), ({5, 6}, False)], ids=["days", "a weekend"])
def test_days_without_rows_inside_long_windows_do_not_count_as_zeros(tmp_path, missing, is_left_out):
    play = guarded(tmp_path, refunded=REFUNDED | {"window": "5d"})
    for day, unit, variation, rate in better(play, days=19, count=2_400):
        play.call(day, unit, variation, rate)
        refunded = day + play.rng.uniform(0, 5)
        if refunded < 19 and int(refunded) not in missing and play.rng.random() < 0.5:
            play.send("outcomes", refunded, unit, None, event="refund")
    result = play.read()
    assert bool(row(result, "refunded").uncovered_units) == is_left_out
    note = (
        "refunded in all variations, because the event or table has no data: "
        "units that entered from 12 June 06:00 to 17 June 18:00 UTC"
    )
    assert (note in said(result)) == is_left_out


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("rows", "proposal"), [(0, "expand"), (3, "expand"), (200, "continue")])
def test_events_that_match_no_unit_prevent_a_win_only_if_there_are_many(tmp_path, rows, proposal):
    play = guarded(tmp_path, refunded=REFUNDED)
    for number, (day, unit, variation, rate) in enumerate(better(play)):
        play.call(day, unit, variation, rate)
        if number < rows:
            play.send("outcomes", day + MINUTE, unit.removeprefix("u"), None, event="refund")
    result = play.read()
    assert result.proposal == proposal
    assert ("none of 200 refund events joins" in said(result)) == (proposal == "continue")


@pytest.mark.slow
def test_events_of_units_with_open_windows_are_not_said_to_join_nobody(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"window": "2d"}, "cost": COST})
    for day, unit, variation in play.units(0, 1, 150):
        play.expose(day, unit, variation)
    play.traffic(2, 3.5, 100)
    problem = row(play.read()).problem
    assert problem == "done events join only provisional values so far, and no unit whose window has ended"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("share", [0.04, 1])
def test_possibly_lost_feedback_prevents_a_win_but_does_not_pause_the_rollout(tmp_path, share):
    play = guarded(tmp_path, liked=metric("up", "proportion", "last", "increase", event="thumb"))
    for day, unit, variation, rate in better(play, count=3_000):
        play.call(day, unit, variation, rate)
        if play.rng.random() < (share if variation == "candidate" else 0.1):
            play.send("outcomes", day + MINUTE, unit, variation, event="thumb", up=bool(play.rng.random() < rate))
    result = play.read()
    assert (result.proposal, row(result, "liked").verdict) == ("continue", "unfit")
    assert "missing: 0" in said(result)
    assert "renamed" not in said(result)


@pytest.mark.nightly
@pytest.mark.slow
def test_refused_records_count_against_their_own_phase_until_they_are_replayed(tmp_path):
    play = Play(tmp_path, states=[("internal", -1), ("ab", 0)])
    play.traffic(-1, 0, 100, {"candidate": 1}, ran={"fallbackUsed": "maybe"})
    units = [*better(play)]
    refused = [each for each in units if each[2] == "candidate"][::20]
    for each in units:
        play.call(*each, ran={"fallbackUsed": "maybe"} if each in refused else {})
    result = play.read()
    assert (status(result, "evidence"), row(result).verdict) == ("broken", "open")

    for day, unit, variation, _ in refused:
        play.expose(day, unit, variation)
    result = play.read()
    assert row(result).verdict == "better"
    assert (result.proposal, sum(result.units.values())) == ("expand", 2_000)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("attributes", [None, ["plan"]])
def test_the_readout_proposes_to_exclude_a_harmed_segment_and_then_to_expand(tmp_path, attributes):
    play = Play(tmp_path, attributes=attributes, rollbackAction={"scoped": "take the plan out"})
    for day, unit, variation, rate in better(play, count=3_000):
        plan = "pro" if play.rng.random() < 0.1 else "free"
        cost = 1.5 if (plan, variation) == ("pro", "candidate") else 1
        play.call(day, unit, variation, rate, cost, ran={"attributes": {"plan": plan, "id": unit}, "segments": [plan]})
    result = play.read()
    assert (result.proposal, result.next_step) == ("pause", "exclude_segment")
    assert [(harm.metric, harm.attribute, harm.value) for harm in result.harms] == [("cost", "plan", "pro")]
    assert "Scoped action: take the plan out." in said(result)

    play.edit(exclusions=["pro"])
    assert play.read().proposal == "expand"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("state", ["internal", "ab"])
def test_a_threshold_that_is_exceeded_over_the_whole_phase_is_harm(tmp_path, state):
    play = Play(tmp_path, states=[(state, 0)], rollbackWhen={"dear": {"metric": "cost", "above": 0.9, "window": "15m"}})
    play.traffic(0, 3, 1_000, gain=0.2)
    result = play.read()
    assert (result.proposal, [harm.value for harm in result.harms]) == ("pause", ["dear"])


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["acknowledge", "change the route"])
def test_a_severe_issue_blocks_the_release_long_after_its_signal(tmp_path, remedy):
    play = Play(tmp_path)
    play.traffic(0, 5, 1_500, gain=0.2)
    store = SignalStore(play.storage)
    issue = SIGNAL.model_copy(update={"flag_key": "route", "kind": "severe_issue", "time": to_microseconds(at(1))})
    store.add(issue)
    store.end(issue.model_copy(update={"ended": to_microseconds(at(1.1))}))
    assert f"evidence signals ack {issue.id[:8]}" in said(play.read())

    if remedy == "acknowledge":
        store.acknowledge(issue, Acknowledgement(time=to_microseconds(at(5)), why="fixed", by="me"))
    else:
        play.edit(prompt="p2")
        play.traffic(5, 8, 1_500, gain=0.2)
    assert play.read().proposal == "expand"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(("last_report", "proposal"), [(4.0, "expand"), (4.5, "pause")])
def test_an_acknowledged_issue_blocks_until_its_end_shows_that_no_report_has_followed(tmp_path, last_report, proposal):
    play = Play(tmp_path)
    play.traffic(0, 5, 1_500, gain=0.2)
    store = SignalStore(play.storage)
    issue = SIGNAL.model_copy(update={"flag_key": "route", "kind": "severe_issue", "time": to_microseconds(at(4))})
    store.add(issue)
    store.acknowledge(issue, Acknowledgement(time=to_microseconds(at(4.01)), why="a mistake", by="me"))

    while_open = play.read()
    assert while_open.proposal == "pause"
    assert "until its signal ends" in said(while_open)
    assert "evidence signals ack" not in said(while_open)

    store.end(issue.model_copy(update={"ended": to_microseconds(at(last_report)) + QUIET_PERIOD}))
    assert play.read().proposal == proposal
