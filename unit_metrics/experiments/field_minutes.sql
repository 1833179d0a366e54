-- A row is a minute of a metric's events: its last time, and how many events it has, have a field, and have an answer.
WITH all_events AS (
    SELECT kind, event, guardrail, event_time, "values", attributes FROM source.records WHERE flag_key = {{ flag_key | literal }}
    UNION ALL
    SELECT kind, event, guardrail, event_time, map_entries("values"), map_entries(attributes) FROM source.current_unit_events
),
forms AS (
    SELECT epoch_us(event_time) AS time,
        {{ number }} IS NOT NULL OR nullif(source.value_of(attributes, {{ field | literal }}), '') IS NOT NULL AS has_field,
        has_field AND {{ meets_condition }} AS is_answer
    FROM all_events
    WHERE kind = '{{ metric.reads }}' AND coalesce(guardrail, event) IN {{ metric.events | texts }}
)
SELECT max(time), count(*), count(*) FILTER (has_field), count(*) FILTER (is_answer)
FROM forms
WHERE time >= $since
GROUP BY time // $minute
