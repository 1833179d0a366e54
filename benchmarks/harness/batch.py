"""Computes the expected facts of a stream with DuckDB, from files with all events; shares no code with the worker.

python -m benchmarks.harness.batch FLAGS FILES WATERMARK FACTS.parquet

`FILES` is the common prefix of the three files' paths, such as `plain-`. Writes the facts of all windows that a
watermark (µs) closes. Each unit must have one variation in each flag.
"""

import sys
from pathlib import Path
from typing import Any, Final

import duckdb
import yaml

from contracts.durations import HOUR, parse_duration

COLUMNS: Final = (
    *("flag_key", "unit_id", "variation", "window_start", "window_end"),
    *("exposures", "fallbacks", "outcomes", "guardrails", "metrics", "flags", "clean"),
)

LATENESS: Final = HOUR
EARLINESS: Final = 10_000_000  # µs

AGGREGATES: Final = {
    "last": "arg_max({value}, row(t, json)) FILTER ({value} IS NOT NULL)",
    "first": "arg_min({value}, row(t, json)) FILTER ({value} IS NOT NULL)",
    "any": "max({value})",
    "all": "min({value})",
    "max": "max({value})",
    "min": "min({value})",
    "sum": "sum({value})",
    "mean": "avg({value})",
    "count": "nullif(count({value}), 0)",
}

_READ: Final = """
CREATE TEMP TABLE {kind} AS
SELECT
    json ->> 'flagKey' AS flag_key, json ->> 'unitId' AS unit_id, json ->> 'variation' AS variation,
    epoch_us((json ->> 'timestamp')::TIMESTAMPTZ) AS t,
    json ->> 'fallbackUsed' = 'true' AS fallback,
    json::VARCHAR AS json
FROM (SELECT DISTINCT json::VARCHAR::JSON AS json FROM read_ndjson_objects('{path}', maximum_object_size = 1048576))
"""

# one round: for each unit and flag, the first exposure outside of all windows so far opens a new window
_ROUND: Final = """
INSERT INTO metric_window
SELECT flag_key, unit_id, arg_min(exposure.variation, t), min(t), min(t) + window_us
FROM exposure JOIN flag USING (flag_key)
LEFT JOIN (SELECT flag_key, unit_id, max(ends) AS last_end FROM metric_window GROUP BY ALL) USING (flag_key, unit_id)
WHERE t >= coalesce(last_end, 0)
GROUP BY flag_key, unit_id, window_us
"""

_FACTS: Final = """
-- an outcome or guardrail that no window contains may be a little earlier than its window
CREATE TEMP TABLE closing AS
SELECT *, greatest(starts - {earliness}, coalesce(lag(ends) OVER previous, 0)) AS takes_from
FROM metric_window WHERE ends + {lateness} <= {watermark}
WINDOW previous AS (PARTITION BY flag_key, unit_id ORDER BY starts);

CREATE TEMP VIEW exposed AS
SELECT closing.flag_key, closing.unit_id, starts, count(*) AS exposures, count(*) FILTER (fallback) AS fallbacks
FROM closing JOIN exposure ON closing.flag_key = exposure.flag_key AND closing.unit_id = exposure.unit_id
    AND t >= starts AND t < ends
GROUP BY ALL;

CREATE TEMP VIEW measured AS
SELECT
    closing.flag_key, closing.unit_id, starts, count(*) AS outcomes,
    bool_or(closing.variation <> outcome.variation) AS mismatched,
    {metrics}
FROM closing JOIN outcome ON closing.flag_key = outcome.flag_key AND closing.unit_id = outcome.unit_id
    AND t >= takes_from AND t < ends
GROUP BY closing.flag_key, closing.unit_id, starts;

CREATE TEMP VIEW guarded AS
SELECT closing.flag_key, closing.unit_id, starts, count(*) AS guardrails
FROM closing JOIN guardrail ON closing.flag_key = guardrail.flag_key AND closing.unit_id = guardrail.unit_id
    AND t >= takes_from AND t < ends
GROUP BY ALL;

COPY (
    SELECT
        flag_key, unit_id, variation, make_timestamptz(starts) AS window_start, make_timestamptz(ends) AS window_end,
        exposures, fallbacks, coalesce(outcomes, 0) AS outcomes, coalesce(guardrails, 0) AS guardrails,
        list_filter([{entries}], lambda entry: entry.value IS NOT NULL) AS metrics,
        list_filter([
            CASE WHEN fallbacks > 0 THEN 'fallback_contaminated' END,
            CASE WHEN mismatched THEN 'variation_mismatch' END
        ], lambda name: name IS NOT NULL) AS flags,
        len(flags) = 0 AS clean
    FROM closing JOIN exposed USING (flag_key, unit_id, starts)
    LEFT JOIN measured USING (flag_key, unit_id, starts) LEFT JOIN guarded USING (flag_key, unit_id, starts)
) TO '{facts}' (FORMAT parquet, COMPRESSION zstd)
"""


def different(one: str, other: str) -> list[tuple[Any, ...]]:
    """Return some of the rows that only one of two queries has."""
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        return connection.execute(
            f"""
            WITH one AS MATERIALIZED ({one}), other AS MATERIALIZED ({other})
            SELECT 'only the first', * FROM (FROM one EXCEPT ALL FROM other)
            UNION ALL
            SELECT 'only the second', * FROM (FROM other EXCEPT ALL FROM one)
            ORDER BY flag_key, unit_id, window_start LIMIT 6
            """  # noqa: S608 -- our names
        ).fetchall()


def different_facts(lake: Path, facts: Path, watermark: int) -> list[tuple[Any, ...]]:
    """Return some facts that only the worker or only the batch has, of windows that the watermark closes."""
    columns = ", ".join("map_entries(metrics) AS metrics" if name == "metrics" else name for name in COLUMNS)
    due = f"window_end <= make_timestamptz({watermark - LATENESS})"
    return different(
        f"SELECT {columns} FROM '{lake}/tables/facts/**/*.parquet' WHERE {due}",  # noqa: S608 -- our names
        f"SELECT {', '.join(COLUMNS)} FROM '{facts}'",  # noqa: S608 -- our names
    )


def main() -> None:
    """Write the facts to the file named on the command line."""
    flags, files, watermark, facts = sys.argv[1:]
    documents = [yaml.safe_load(path.read_text(encoding="utf-8")) for path in sorted(Path(flags).iterdir())]
    metrics = {document["flag"]["key"]: document["experiment"]["metrics"] for document in documents}
    windows = {key: max(parse_duration(metric["window"]) for metric in each.values()) for key, each in metrics.items()}
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        for kind in ("exposure", "outcome", "guardrail"):
            connection.execute(_READ.format(kind=kind, path=f"{files}{kind}s.ndjson"))
        connection.execute("CREATE TEMP TABLE flag (flag_key VARCHAR, window_us BIGINT)")
        connection.executemany("INSERT INTO flag VALUES (?, ?)", list(windows.items()))
        connection.execute(
            "CREATE TEMP TABLE metric_window "
            "(flag_key VARCHAR, unit_id VARCHAR, variation VARCHAR, starts BIGINT, ends BIGINT)"
        )
        while connection.execute(_ROUND).fetchall()[0][0]:
            pass
        names = sorted(next(iter(metrics.values())))
        script = _FACTS.format(
            earliness=EARLINESS,
            lateness=LATENESS,
            watermark=watermark,
            metrics=",\n    ".join(f"{_aggregate(name, metrics)} AS {name}" for name in names),
            entries=", ".join(f"{{key: '{name}', value: {name}::DOUBLE}}" for name in names),
            facts=facts,
        )
        connection.execute(script)


def _aggregate(name: str, metrics: dict[str, dict[str, dict[str, str]]]) -> str:
    """Return the SQL of a metric, which differs between flags only in its window."""
    one = next(iter(metrics.values()))[name]
    until = " ".join(f"WHEN '{key}' THEN {parse_duration(each[name]['window'])}" for key, each in metrics.items())
    field = f"json ->> '{one['field']}'"
    value = (
        f"CASE WHEN closing.variation = outcome.variation AND t - starts < CASE closing.flag_key {until} END "
        f"THEN CASE {field} WHEN 'true' THEN 1 WHEN 'false' THEN 0 ELSE ({field})::DOUBLE END END"
    )
    return AGGREGATES[one["aggregate"]].format(value=f"({value})")


if __name__ == "__main__":
    main()
