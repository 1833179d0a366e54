"""The view `events_once` has each valid event once."""

import pytest

from contracts.wire.markers import DELETED_MARKER, VERSION_MARKER
from tests.support.pages import blocks, docs
from tests.support.readout.releases import MINUTE, Play

PAYMENTS = """SELECT unit_id, "values"['amount'], fate, reason FROM events_once WHERE event = 'paid' ORDER BY ALL"""


def pay(play, day, unit, amount, variation="control", **fields):
    play.send("outcomes", day, unit, variation, event="paid", amount=amount, **fields)


@pytest.fixture(scope="module", params=[True, False], ids=["with IDs", "without IDs"])
def play(request, tmp_path_factory):
    """Give a lake in which each payment was published twice at once, and again after its window had closed."""
    play = Play(tmp_path_factory.mktemp("once") / "lake")

    def pay_twice(day, unit, amount, variation="control"):
        for _ in range(2):
            pay(play, day, unit, amount, variation, **{"eventId": f"order {amount}"} if request.param else {})

    for is_repeat in (False, True):
        play.expose(0, "ada", "control")
        pay_twice(MINUTE, "ada", 1)
        pay_twice(MINUTE, "ada", 2)
        pay_twice(90 * MINUTE, "ada", 4)
        pay_twice(MINUTE, "ada", 8, variation=None)
        pay_twice(MINUTE, "stranger", 1)
        play.expose(9, "bob", "control")
        pay_twice(9 + MINUTE, "bob", 16)
        if is_repeat:
            pay_twice(2 * MINUTE, "ada", 32)
        play.work()
    return play


@pytest.mark.slow
def test_the_manual_counts_an_event_once_across_flags(tmp_path):
    play = Play(tmp_path / "lake")
    for variation, delay in [("control", 0), (None, MINUTE)]:
        play.send("outcomes", 1 + delay, "ada", variation, event="purchase", eventId="order 1", amount=1)
        play.send("outcomes", 2, "ada", variation, event="purchase", amount=2)
    play.send("outcomes", 3, "ada", "control", event="purchase", amount=4)
    play.send("outcomes", 3, "bob", None, event="purchase", eventId="order 1", amount=8)
    play.work()

    [query] = blocks("Events of several flags", "sql", docs("analysing"))
    assert play.ask("SELECT count(*) FROM events_once") == [(6,)]
    assert play.ask(query.text) == [(4, 15)]


@pytest.mark.nightly
@pytest.mark.slow_variations
def test_each_event_has_one_row_whatever_its_fate(play):
    assert play.ask(PAYMENTS) == [
        ("ada", 1, "joined", None),
        ("ada", 2, "joined", None),
        ("ada", 4, "unjoined", "outside_window"),
        ("ada", 8, "by_unit", None),
        ("ada", 32, "unjoined", "late"),
        ("bob", 16, "open", None),
        ("stranger", 1, "unjoined", "no_exposure"),
    ]
    assert play.ask("SELECT unit_id FROM events_once WHERE kind = 'exposure' ORDER BY ALL") == [("ada",), ("bob",)]


def test_a_retry_or_a_correction_leaves_one_row_with_the_id(tmp_path):
    play = Play(tmp_path / "lake")
    play.expose(0, "ada", "control")
    for variation, amount in [("control", 1), (None, 10)]:
        pay(play, MINUTE, "ada", amount, variation, eventId="retried")
        pay(play, MINUTE, "ada", 100, variation, eventId="corrected")
    pay(play, MINUTE, "ada", 100, None, eventId="deleted")
    play.expose(9, "bob", "control")
    play.work()

    for variation, amount in [("control", 2), (None, 20)]:
        pay(play, 9, "ada", 100, variation, eventId="retried")
        pay(play, MINUTE, "ada", amount, variation, eventId="corrected", **{VERSION_MARKER: 1})
    pay(play, MINUTE, "ada", 100, None, eventId="deleted", **{VERSION_MARKER: 1, DELETED_MARKER: True})
    play.work()

    rows = play.ask("""SELECT "values"['amount'], event_id FROM events_once WHERE event = 'paid' ORDER BY ALL""")
    assert rows == [(1, "retried"), (2, "corrected"), (10, "retried"), (20, "corrected")]
