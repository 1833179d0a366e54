-- A row is a unit that has the attribute in only some of its exposures, with the attribute's first value.
WITH exposures AS (
    SELECT unit_id, event_time, attributes
    FROM source.records
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure'
        AND dated_at >= make_timestamptz({{ events_since }}) AND assignment_unit IS NOT NULL
    UNION ALL
    SELECT unit_id, event_time, attributes FROM ({% include "rows/fact_exposures.sql" %})
)
SELECT unit, arg_min(owner, event_time) AS first_owner
FROM (SELECT hash(unit_id) AS unit, event_time, nullif(source.value_of(attributes, {{ attribute | literal }}), '') AS owner FROM exposures)
GROUP BY unit
HAVING count(owner) BETWEEN 1 AND count(*) - 1 AND {{ slice.contains_sql("first_owner") }}
ORDER BY unit
