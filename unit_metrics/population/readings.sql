{% import "population/codes.sql" as codes %}
{% import "query/metrics.sql" as metrics %}
-- A row is an outcome, a guardrail or a row of a table, with what it adds to each metric. Texts become numbers here.
WITH readings AS (
    {% for source in sources %}
    {{ "UNION ALL BY NAME" if not loop.first }}
    ({{ metrics.readings(source, contract.flag_key, "make_timestamptz(" ~ events_since ~ ")") }})
    {% endfor %}
)
SELECT
    hash(unit_id) AS unit,
    epoch_us(event_time) AS time,
    * EXCLUDE (unit_id, event_time) REPLACE (hash(unit_id, copy) AS copy, {{ codes.position("named", variations) }} AS named)
FROM readings
WHERE NOT {{ codes.is_during(offline) }} {{ "AND unit_id = " ~ query.only | literal if query.only }}
