"""`--where` finds a number however the table spells it."""

import pytest

from contracts.errors import UnreadableTable
from operations.importing.choices import ImportChoices, parse_condition
from operations.importing.columns import check_filter, filter_rows
from unit_metrics.files.listing import find_files
from unit_metrics.files.sheets import read_sheets, scratch_database


def selected(folder, cells, where):
    file = folder / "a.csv"
    file.write_text("id;staff\n" + "".join(f"u;{cell}\n" for cell in cells.split()))
    conditions = ImportChoices(where=(parse_condition(where),)).conditions()
    with scratch_database() as connection:
        [sheet] = read_sheets(connection, find_files(str(file)), ["staff"], keep_others=True)
        check_filter([sheet], conditions)
        return " ".join(cell for (cell,) in filter_rows(sheet, conditions).select(sheet.column("staff").text))


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("cells", "where", "kept"),
    [
        ("0.0 1.0", "staff=0", "0.0"),
        ("0.0 1.0", "staff!=0", "1.0"),
        ("0 0.0 1", "staff=0.0", "0 0.0"),
        ("True False", "staff=0", "False"),
        ("0,50 1,00", "staff=0.5", "0,50"),
        ("1 1,000", "staff=1", "1"),
        ("1.1 1.10", "staff=1.10", "1.10"),
        ("7 007", "staff=7", "7"),
    ],
)
def test_numbers_match_but_versions_and_ids_stay_apart(tmp_path, cells, where, kept):
    assert selected(tmp_path, cells, where) == kept


def test_a_filter_that_leaves_no_row_shows_the_values_of_its_column(tmp_path):
    with pytest.raises(UnreadableTable, match=r"meets --where: .staff. has .0\.0., .1\.0."):
        selected(tmp_path, "0.0 1.0", "staff=2")
