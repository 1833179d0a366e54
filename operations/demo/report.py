"""Compares the demo's lake with what was planted, and lists every count."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from operations.demo.planted import PlantedCounts
from operations.demo.ramp import CANARY, RAMP, TEST
from operations.demo.traffic import RESOLVED
from sinks.sql_text import quote_identifier
from unit_metrics.lake.flag_views import view_name
from unit_metrics.views import connect

DETAILS_FILE: Final = "checks.txt"
PAGE_FILE: Final = "readout.html"

MEANINGS: Final = {
    "facts": "one row per conversation and variation",
    "fallback_contaminated": "another model answered",
    "crossover": "the conversation got both variations",
    "route_drift": "model or prompt differs from the flag file",
    "variation_mismatch": "an outcome names another variation",
    "excluded_unit": "should not have been in the test",
    "assignment_unit_mismatch": "randomized by user, not by conversation",
    "by_unit": "has no flag key; matched by conversation ID",
    "duplicate": "published twice, counted once",
    "no_exposure": "its conversation has no exposure",
    "late": "arrived after its join window had closed",
    "outside_window": "happened after its join window had ended",
    "rerouted": "in the wrong partition; its copy counts",
    "schema_violation": "a field is missing or has a wrong type",
    "not_json": "truncated JSON",
    "unknown_flag": "no flag file has its key",
    "unknown_variation": "the flag has no such variation",
    "future_timestamp": "from a clock that is a year ahead",
    "tombstone": "a key without a value",
}

_FACTS: Final = """\
SELECT variation, mark, count(*)
FROM (SELECT variation, unnest(list_prepend('facts', flags)) AS mark FROM facts)
GROUP BY ALL"""
_RECORDS: Final = """\
SELECT fate, coalesce(reason, kind), count(*)
FROM account_offsets JOIN topics USING (topic, partition)
GROUP BY ALL"""
_AS_ASSIGNED: Final = "SELECT variation, weighted_avg(resolved, weight) FROM {view} GROUP BY variation"
_CLEAN: Final = """\
SELECT variation, avg(resolved)
FROM {view}
WHERE NOT (fallback OR failed OR route_drift OR crossover OR variation_mismatch)
GROUP BY variation"""
_SAMPLE_FACTS: Final = """\
SELECT unit_id, variation, model_route,
    coalesce(metrics['resolved']::TEXT, '–'), coalesce(metrics['latency']::TEXT, '–'), coalesce(flags[1], '(clean)')
FROM facts
WHERE flags IN ([], ['variation_mismatch'], ['fallback_contaminated'])
QUALIFY row_number() OVER (PARTITION BY flags ORDER BY variation, cardinality(metrics) DESC, unit_id) = 1
ORDER BY flags[1] DESC NULLS FIRST"""


@dataclass(frozen=True, slots=True)
class DemoReport:
    """The planted counts, the counts found in the lake, and the shares of resolved conversations."""

    planted: PlantedCounts
    actual: PlantedCounts
    resolved: Mapping[str, tuple[float, float]]
    """By variation, the share of resolved conversations: of all units as assigned, and of units without a mark."""
    sample_facts: Sequence[Sequence[str]] = ()
    """The cells of a clean fact, of a mismatch and of a fallback."""

    @property
    def published(self) -> int:
        """The number of records that services published. That leaves out the worker's copies of rerouted records."""
        return self.planted.records.total() - self.planted.records["refused", "rerouted"]

    @property
    def dead_letters(self) -> Counter[str]:
        """The number of dead letters by reason."""
        refused = self.with_fate("refused")
        del refused["rerouted"]
        return refused

    @property
    def differences(self) -> list[str]:
        """A line for each count that is not as planted."""
        pairs = (self.actual.facts, self.planted.facts), (self.actual.records, self.planted.records)
        return [
            f"{' '.join(key)}: found {actual[key]:,}, expected {planted[key]:,}"
            for actual, planted in pairs
            for key in sorted({*actual, *planted})
            if actual[key] != planted[key]
        ]

    def with_fate(self, fate: str) -> Counter[str]:
        """Return the number of the lake's records that have a fate, by kind or reason."""
        records = sorted(self.actual.records.items())
        return Counter({name: count for (actual_fate, name), count in records if actual_fate == fate})


def compare_with_planted(lake: Path, flag_key: str, planted: PlantedCounts) -> DemoReport:
    """Query the lake's facts, record fates and resolved shares, and return them beside the planted counts."""
    with closing(connect(lake)) as connection:

        def counts(query: str) -> Counter[tuple[str, str]]:
            return Counter({(group, name): count for group, name, count in connection.sql(query).fetchall()})

        def shares(query: str, view: str) -> dict[str, float]:
            return dict(connection.sql(query.format(view=quote_identifier(view_name(view, flag_key)))).fetchall())

        as_assigned = shares(_AS_ASSIGNED, "comparison")
        clean = shares(_CLEAN, "units")
        resolved = {variation: (share, clean[variation]) for variation, share in as_assigned.items()}
        actual = PlantedCounts(counts(_FACTS), counts(_RECORDS))
        return DemoReport(planted, actual, resolved, connection.sql(_SAMPLE_FACTS).fetchall())


def detail_lines(report: DemoReport) -> Iterator[str]:
    """Yield the resolved shares, and the facts and records found beside those planted."""
    planted = report.planted
    variations = ("control", "candidate")
    yield (
        f"One release: internal traffic, a canary of {CANARY.share:.0%}, and an A/B test that ramped "
        f"from {TEST.share:.0%} to {RAMP.share:.0%}.\n"
    )

    assigned_shares, clean_shares = zip(*(report.resolved[name] for name in variations), strict=True)
    yield _line("Resolved conversations", variations)
    yield _line("  true rate (simulated)", (f"{RESOLVED[name]:.1%}" for name in variations))
    yield _line("  all conversations", (f"{share:.1%}" for share in assigned_shares), "intention to treat")
    yield _line("  without fallback or fault", (f"{share:.1%}" for share in clean_shares), "selection bias")
    yield (
        "\nThe candidate times out on hard conversations, and falls back to control's model. Without those\n"
        "conversations, the worse variation seems to win. So the readout compares all conversations.\n"
    )

    yield _line("Facts", (*variations, "expected"))
    for mark, meaning in MEANINGS.items():
        if expected := sum(planted.facts[name, mark] for name in variations):
            counts = [*(report.actual.facts[name, mark] for name in variations), expected]
            yield _line(f"  {mark}", (f"{count:,}" for count in counts), meaning)

    yield ""
    yield _line("Records", ("found", "expected"))
    for fate, name in sorted(planted.records, key=lambda key: (key[0], -planted.records[key])):  # by fate, then size
        counts = [report.actual.records[fate, name], planted.records[fate, name]]
        meaning = MEANINGS.get("by_unit" if fate == "by_unit" else name, "")
        yield _line(f"  {fate:<9} {name}", (f"{count:,}" for count in counts), meaning)


def _line(name: str, cells: Iterable[str], note: str = "") -> str:
    columns = "".join(f"{cell:>11}" for cell in cells)
    return f"{name:<30}{columns}  {note}".rstrip()
