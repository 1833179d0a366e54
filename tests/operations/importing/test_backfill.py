"""A file that may count a published row again is rejected, until its user says what its rows are."""

import json
from functools import partial

import pytest

from contracts.errors import SettingsError
from operations.importing.job import ImportDialogue, ImportJob, ImportRequest
from tests.support.commands import environment, run
from tests.support.importing_user import at, tickets

pytestmark = pytest.mark.slow

ROWS = tickets(40, solved=None, cost=lambda n, _: n + 1)


@pytest.fixture
def user(user, embedded, settings_for):
    user.settings = settings_for(embedded, lake=user.settings.lake, flags=user.settings.flags)
    return user


def publish(user, rows, **options):
    return user.imports("x.csv", *rows, local=False, flag="x", **options)


def work(user, *options):
    assert run(environment(user.settings), "worker", "--stop-at-end", *options).returncode == 0


def corrected(**changes):
    return [*ROWS[:5], ROWS[5] | changes, *ROWS[6:]]


@pytest.mark.nightly
@pytest.mark.parametrize("is_in_lake", [False, True])
def test_a_corrected_row_is_rejected_and_further_rows_are_added(user, is_in_lake):
    publish(user, ROWS[:30])
    if is_in_lake:
        work(user)

    changes = [{"cost": 100}, {"variation": "control"}, {"time": at(26)}, {"ticket": "other"}]
    for rows in (corrected(**change) for change in changes):
        with pytest.raises(SettingsError, match=r"x\.csv.*7.*was published with other values"):
            publish(user, rows)
    with pytest.raises(SettingsError, match="was published with other values"):
        publish(user, [ROWS[5] | {"cost": 100}])

    publish(user, ROWS)  # a longer export
    publish(user, [ROWS[5] | {"time": at(27), "cost": 100}])  # another call of a known unit
    work(user, "--close-windows")
    assert user.query("SELECT count(*), sum(cost) FROM units_x") == [(40, sum(row["cost"] for row in ROWS) + 100)]


@pytest.mark.nightly
def test_an_event_with_an_id_or_a_version_is_published_beside_a_similar_event(user):
    def publish_event(**fields):
        event = {"event": "paid", "unitId": "t1", "timestamp": at(6), **fields}
        return user.imports("paid.jsonl", json.dumps(event), local=False).events

    publish(user, ROWS)
    assert publish_event(amount=1) == publish_event(amount=1) == 1
    publish_event = partial(publish_event, flagKey="x", variation="candidate")
    assert publish_event(amount=1) == publish_event(amount=1) == 1
    with pytest.raises(SettingsError, match="was published with other values"):
        publish_event(amount=2)
    assert publish_event(amount=2, **{"evidence.version": 1}) == publish_event(amount=3, eventId="second") == 1


def daily(units, days):
    """Return a call of each unit on each day, without times of day."""
    rows = tickets(40, solved=None, cost=lambda n, _: n + 1)
    return [rows[unit] | {"time": f"2026-06-0{day}"} for day in days for unit in units]


@pytest.mark.nightly
def test_each_region_may_publish_a_growing_file_of_dates(user):
    east, west = range(20), range(20, 40)
    for units, days in ((east, [1]), (west, [1]), (east, [1, 2]), (west, [1, 2])):
        publish(user, daily(units, days))
    with pytest.raises(SettingsError, match="was published with other values"):
        publish(user, [row | {"cost": 100} for row in daily(west, [2])])


def test_the_second_file_of_a_day_may_have_further_calls_of_some_units(user):
    publish(user, daily(range(24), [1]))
    rows = [row | {"cost": row["cost"] + 50} for row in daily(range(20, 40), [1])]
    assert publish(user, rows, matching="further").events == 40


@pytest.mark.nightly
def test_a_file_that_was_only_tried_locally_may_be_corrected_and_published(user):
    user.imports("x.csv", *ROWS, flag="x")
    assert publish(user, corrected(cost=100)).events == 80


def test_a_longer_export_may_have_new_calls_of_units_that_another_file_has_too(user):
    publish(user, ROWS)
    publish(user, [ROWS[5] | {"time": at(27), "cost": 100}])
    assert publish(user, [*ROWS, ROWS[5] | {"time": at(300)}]).events == 82


TIMED = [row | {"time": at(number * 5 + 0.25)} for number, row in enumerate(ROWS)]  # with seconds
FURTHER = [row | {"ticket": f"other {row['ticket']}"} for row in TIMED]


def later(rows):
    return [row | {"time": at(200.25 + number * 5)} for number, row in enumerate(rows)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "second_file",
    [
        [TIMED[39] | {"cost": 100}, *later(FURTHER)],
        [TIMED[5] | {"cost": 100}, *FURTHER],
        [TIMED[5] | {"cost": 100}, TIMED[30] | {"cost": 100}, *FURTHER],
    ],
    ids=["cut within a second", "one pair", "two pairs"],
)
def test_a_second_file_may_share_the_unit_and_second_of_a_few_rows(user, second_file):
    publish(user, TIMED)
    with pytest.raises(SettingsError, match="--matching-rows further"):
        publish(user, second_file)
    assert publish(user, second_file, matching="further").events == 2 * len(second_file)


@pytest.mark.nightly
def test_a_corrected_export_is_rejected_even_if_most_of_its_rows_are_new(user):
    publish(user, TIMED[:10])
    publish(user, FURTHER[:20])  # another region
    for rows in (
        [*TIMED[:5], TIMED[5] | {"cost": 100}, *TIMED[6:]],
        [row | {"cost": 100} for row in TIMED],
        [row | {"cost": 100} for row in TIMED[:10]] + later(TIMED),
        [row | {"cost": 100} for row in TIMED[:10:3]] + [row | {"ticket": "late"} for row in TIMED[1:8]],
    ):
        with pytest.raises(SettingsError, match="was published with other values"):
            publish(user, rows)


@pytest.mark.nightly
def test_a_corrected_batch_is_rejected_even_if_all_its_rows_have_one_time(user):
    batch = [row | {"time": at(0.25)} for row in ROWS[:10]]
    publish(user, batch)

    with pytest.raises(SettingsError, match="was published with other values"):
        publish(user, [batch[0] | {"cost": 100}, *batch[1:], *later(FURTHER)])
    assert publish(user, [*batch, *later(FURTHER)]).events == 100


@pytest.mark.nightly(except_for=["True"])
@pytest.mark.parametrize("local", [False, True])
def test_one_corrected_row_among_new_rows_is_named_and_replaces_the_earlier_row(user, local):
    imports = partial(user.imports, local=local, flag="x")

    def totals():
        if not local:
            work(user, "--close-windows")
        return user.query("SELECT sum(cost), (SELECT count(*) FROM events_once WHERE kind = 'exposure') FROM units_x")

    imports("monday.csv", *TIMED[:20])
    tuesday = [TIMED[5] | {"cost": 100}, *TIMED[20:]]
    with pytest.raises(SettingsError, match=r"tuesday\.csv:2: .*--matching-rows corrections"):
        imports("tuesday.csv", *tuesday)
    assert TIMED[5]["ticket"] in user.notes[-1]

    for _ in range(2):
        imports("tuesday.csv", *tuesday, matching="corrections")
    others = sum(row["cost"] for row in TIMED) - TIMED[5]["cost"]
    assert totals() == [(others + 100, 40)]

    imports("wednesday.csv", TIMED[5] | {"cost": 7}, matching="corrections")
    assert totals() == [(others + 7, 40)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("rows", "why"),
    [
        ([TIMED[5] | {"variation": "control"}], "its variation, model or failure has changed"),
        ([TIMED[5] | {"cost": 100}, TIMED[5] | {"cost": 200}], "several rows have its unit and time"),
        ([TIMED[5] | {"cost": ""}, *later(FURTHER)], "it lacks an outcome"),
        ([*TIMED[:5], TIMED[5] | {"time": at(26)}, *TIMED[6:]], "its unit or time has changed"),
    ],
)
def test_a_row_that_cannot_be_corrected_publishes_nothing(user, rows, why):
    publish(user, TIMED)
    with pytest.raises(SettingsError, match=why):
        publish(user, rows, matching="corrections")


@pytest.mark.nightly
def test_two_rows_of_one_second_in_one_file_need_no_answer(user):
    twice = [*TIMED, TIMED[5] | {"cost": 100}]
    assert publish(user, twice).events == 82
    assert publish(user, [*twice, TIMED[5] | {"cost": 200}]).events == 84


@pytest.mark.nightly
def test_a_corrected_row_is_named_if_a_pattern_also_matches_the_earlier_file(user):
    files = [user.save("monday.csv", *TIMED[:20]), user.save("tuesday.csv", TIMED[5] | {"cost": 100}, *TIMED[20:])]

    def imports(paths, flag):
        return ImportJob(user.settings, ImportRequest(paths, flag_key=flag), ImportDialogue(user.notes.append)).run()

    imports(files[:1], "x")
    with pytest.raises(SettingsError, match=r"tuesday\.csv:2"):
        imports(files, "x")
    imports(files, "first_import")
    assert any("tuesday.csv:2" in note and "Both count" in note for note in user.notes)


@pytest.mark.nightly
def test_a_rebuild_does_not_count_a_corrected_row_besides_its_copy_in_a_later_file(user):
    imports = partial(user.imports, flag="x")
    imports("monday.csv", *TIMED[:20])
    imports("tuesday.csv", *TIMED[15:])
    total = sum(row["cost"] for row in TIMED)

    user.save("monday.csv", *TIMED[:17], TIMED[17] | {"cost": 1000}, *TIMED[18:20])
    for answer in (None, "corrections"):
        with pytest.raises(SettingsError, match=r"also has .*tuesday\.csv.*--replace"):
            imports("monday.csv", matching=answer)
    assert user.query("SELECT sum(cost) FROM units_x") == [(total,)]

    imports("monday.csv", matching="further")
    assert user.query("SELECT sum(cost) FROM units_x") == [(total + 1000,)]


@pytest.mark.nightly
def test_a_file_of_corrections_keeps_its_answer_and_says_if_it_corrects_nothing(user):
    imports = partial(user.imports, flag="x")
    imports("monday.csv", *TIMED[:20])
    imports("tuesday.csv", TIMED[5] | {"cost": 100}, *TIMED[20:], matching="corrections")
    imports("tuesday.csv")
    imports("monday.csv", *TIMED[:21])  # rebuilds the lake
    assert user.query("SELECT sum(cost) FROM units_x") == [(sum(row["cost"] for row in TIMED) - 6 + 100,)]

    imports("wednesday.csv", TIMED[5], matching="corrections")
    assert any("No row is corrected" in note for note in user.notes)
