"""The manual lists the columns of the exported tables, with the comments of their files."""

from export.specs import COMMENTS, TABLES
from tests.support.columns_page import column_names, columns_page
from tests.support.pages import docs


def test_the_page_of_columns_is_current() -> None:
    assert docs("columns") == columns_page(), "run: make docs"


def test_each_comment_belongs_to_a_column() -> None:
    used = {(spec.name, "_row") for spec in TABLES}
    for spec in TABLES:
        used |= {(spec.name if name in COMMENTS[spec.name] else "shared", name) for name in column_names(spec)}
    assert {(table, name) for table, comments in COMMENTS.items() for name in comments} == used
