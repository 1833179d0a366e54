{% import "query/metrics.sql" as metrics %}
{% set flag = contract.flag_key | literal %}
-- A row is a unit that no fact describes in full, so that its events are read. See single_calls.py.
SELECT hash(unit_id) AS unit
FROM source.facts
WHERE flag_key = {{ flag }}
GROUP BY ALL
HAVING count(*) > 1 OR bool_or(
    exposures > 1 OR outcomes > 1 OR list_contains(flags, 'variation_mismatch')
    OR NOT list_contains({{ versions | texts }}, contract_version)
    {% for span in offline %}
    OR (epoch_us(window_end) > {{ span.since }} AND epoch_us(window_start) < {{ span.until }})
    {% endfor %}
    {% for column in columns %}
    {% if column.metric.reads == "guardrail" %}
    OR guardrails > 0
    {% elif column.metric.missing is not none and column.metric.field %}
    OR (outcomes > 0 AND metrics[{{ column.metric.name | literal }}] IS NULL)  -- it may lack the field
    {% endif %}
    {% endfor %}
)
UNION SELECT hash(unit_id) FROM source.segments WHERE flag_key = {{ flag }}
UNION SELECT hash(unit_id) FROM source.unjoined_records WHERE flag_key = {{ flag }}
UNION SELECT hash(unit_id) FROM events WHERE flag_key = {{ flag }} AND cancelled
UNION SELECT hash(unit_id) {{ metrics.flagless_events(sources[0]) }}
