-- A row is an event without a flag that a metric reads, or that may be a bill, in the form of an event with a flag.
{% set is_bill = "(kind = 'outcome' AND user_request_id IS NOT NULL AND event IN " ~ bill_names | texts ~ ")" %}
SELECT
    {% for name in columns %}"{{ name }}", {% endfor %}NULL::VARCHAR AS variation,
    coalesce(checksum, (hash(unit_id, copy) >> 33)::INTEGER) AS checksum,
    -- Equal for equal records. An event without a timestamp has the time of its record.
    (hash("values", attributes, nullif(event_time, record_time)) >> 33)::INTEGER AS bytes,
    source.is_unassigned(attributes) AS is_unassigned,
    if({{ is_bill }}, "values", NULL) AS bill_values
FROM source.unit_records
WHERE {{ slice.contains_sql("unit_id") }} AND (
    {{ is_bill }}
    {% for metric in metrics %}
    OR kind = '{{ metric.reads }}' AND {{ "guardrail" if metric.reads == "guardrail" else "event" }} IN {{ metric.events | texts }}
    {% endfor %}
)
