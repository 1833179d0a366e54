"""Looking up only the new subjects finds the same links as comparing whole days."""

import shutil

import numpy as np
import pytest

from export.index import recent_subjects
from export.index.links import find_links
from export.index.recent_subjects import RecentSubjects
from export.index.record_hashes import Hasher, Records, SubjectKind
from export.index.subjects import scan_for_entries
from sinks.storage.temporary import process_directory

FIRST_HOUR = 2**15 - 8  # keys have only 15 bits of an hour; this is the start of a day


def random_records(chance, count, first_hour):
    units = chance.integers(1, 9, count)
    kinds = SubjectKind.COPY, SubjectKind.CALL, SubjectKind.REQUEST, SubjectKind.NAMED
    columns = [kind.subjects(units, chance.integers(0, 12, count)) for kind in kinds]
    columns[0] |= (columns[0] > 0) & (chance.random(count) < 0.5)  # these cannot link
    return Records(
        hour=chance.integers(first_hour, first_hour + 48, count, np.uint32),
        content=chance.integers(0, 2**32, count, np.uint32),
        subjects=np.column_stack(columns),
        unit=(units << 1 | chance.integers(0, 2, count)).astype(np.uint32),
    )


@pytest.mark.slow_variations
@pytest.mark.parametrize("seed", range(3))
def test_rounds_find_the_links_of_a_scan_through_deletions_and_new_days(seed, monkeypatch):
    monkeypatch.setattr(recent_subjects, "KEYS_PER_RUN", 150)
    chance, database, recent = np.random.default_rng(seed), Hasher().database, RecentSubjects()
    records = random_records(chance, 60, FIRST_HOUR)
    kinds = set()

    def read(hours):
        return [present.at(np.isin(present.hour, [*hours]))]

    for step in range(12):
        first_hour = FIRST_HOUR + step // 5 * 24
        hours = range(first_hour, first_hour + 48)
        days = {hour // 24 for hour in hours}
        records = Records.concatenate([records, random_records(chance, 10, first_hour)])
        present = records.at(chance.random(len(records.hour)) > 0.03)  # deleted records may be restored
        if step == 8:
            shutil.rmtree(max(process_directory().glob("subjects-*"), key=lambda path: path.stat().st_mtime_ns))

        recent.expire(first_hour)
        sums = {hour: int(present.content[present.hour == hour].sum()) for hour in hours}
        own = {hour for hour in hours if hour // 24 == max(days)}
        of_round, of_scan = (
            sorted(find_links(database, [max(days)], entries, ()).links.tolist())
            for entries in (recent.entries(sums, read), scan_for_entries(own, {*hours} - own, read))
        )
        assert of_round == of_scan
        kinds.update(kind for _, kind, *_ in of_round)
    assert kinds == {*SubjectKind}


def test_a_round_reads_only_the_hours_that_have_changed_or_get_a_link():
    recent, reads = RecentSubjects(), set()
    numbers = np.arange(1, 25)
    subjects = np.zeros((24, 4), np.uint64)
    subjects[:, 0] = SubjectKind.COPY.subjects(numbers, numbers)
    records = Records(np.arange(24, dtype=np.uint32), numbers.astype(np.uint32), subjects, np.zeros(24, np.uint32))

    def linked_hours(records):
        def read(hours):
            reads.update(hours)
            return [records.at(np.isin(records.hour, [*hours]))]

        reads.clear()
        sums = {hour: int(records.content[records.hour == hour].sum()) for hour in range(24)}
        return sorted(recent.entries(sums, read)["hour"].tolist())

    assert linked_hours(records) == []
    copy = records.at(records.hour == 5)._replace(hour=np.array([23], np.uint32))
    assert (linked_hours(Records.concatenate([records, copy])), reads) == ([5, 23], {5, 23})
