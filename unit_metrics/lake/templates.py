"""Renders the SQL templates of this package, which use Jinja as dbt models do."""

from pathlib import Path
from typing import Final

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from contracts.flags import ALLOWED_EARLINESS
from contracts.times import MAX_TIME
from contracts.wire.markers import MIN_TIME_VERSION, OWN_TIME_MARKERS, UNASSIGNED_ATTRIBUTE
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from sinks.formats.anonymous_units import IS_ANONYMOUS_SQL
from sinks.sql_text import literal, quote_identifier, string_list
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.duplicates import CONTENT_KEY_SQL, COPY_KEY_SQL, COPY_ORDER_SQL, UNIT_EVENT_ORDER_SQL

UNIT_EVENT_KEY: Final = f"if(event_id IS NULL AND checksum IS NULL, {CONTENT_KEY_SQL}, {COPY_KEY_SQL})"
"""The column `copy` of events without a flag. They bypass the join, so readers deduplicate them."""

_ENVIRONMENT: Final = Environment(
    loader=FileSystemLoader(Path(__file__).parents[1]),
    autoescape=False,  # noqa: S701 - SQL; templates escape users' text with `literal` and `quoted`
    auto_reload=False,
    optimized=False,  # a template is rendered once or twice, and optimising it takes longer
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_ENVIRONMENT.filters |= {"literal": literal, "quoted": quote_identifier, "texts": string_list}
_ENVIRONMENT.globals |= {
    "EARLINESS": ALLOWED_EARLINESS,
    "MAX_TIME": MAX_TIME,
    "NEVER": NEVER,
    "CONTENT_SUFFIX": CONTENT_SUFFIX,
    "MIN_TIME_VERSION": MIN_TIME_VERSION,
    "OWN_TIME_MARKERS": OWN_TIME_MARKERS,
    "UNASSIGNED_ATTRIBUTE": UNASSIGNED_ATTRIBUTE,
    "IS_ANONYMOUS": IS_ANONYMOUS_SQL,
    "UNIT_EVENT_KEY": UNIT_EVENT_KEY,
    "COPY_KEY": COPY_KEY_SQL,
    "COPY_ORDER": COPY_ORDER_SQL,
    "UNIT_EVENT_ORDER": UNIT_EVENT_ORDER_SQL,
}


def render(template: str, **values: object) -> str:
    """Return the SQL of a template, such as `lake/views.sql`."""
    return _ENVIRONMENT.get_template(template).render(**values)
