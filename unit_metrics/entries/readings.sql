{% import "lake/metrics.sql" as metrics %}
-- A row is a reading that is not an event with a flag: an event without a flag, a row of a table, or a fact.
WITH readings AS (
    {% for source in sources %}
    {{ "UNION ALL BY NAME" if not loop.first }}
    ({{ metrics.readings(source, flag_key, "make_timestamptz(" ~ events_since ~ ")", with_records=false) }})
    {% endfor %}
)
SELECT * FROM readings WHERE {{ slice.contains_sql("unit_id") }}
