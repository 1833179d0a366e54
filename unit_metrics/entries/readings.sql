{% import "lake/metrics.sql" as metrics %}
-- A row is a reading that is not an event with a flag: an event without a flag, a row of a table, or a fact.
{% set is_bill = "(kind = 'outcome' AND user_request_id IS NOT NULL AND event IN " ~ bill_names | texts ~ ")" %}
WITH {% if with_findings %}
severe AS (FROM unit_events WHERE kind = 'guardrail' AND severity = 'severe'),
named_requests AS (
    SELECT unit_id, user_request_id, min(event_time) AS requested_at, arg_min(variation, event_time) AS variation
    FROM source.records SEMI JOIN (FROM severe WHERE user_request_id IS NOT NULL) USING (unit_id, user_request_id)
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure'
    GROUP BY ALL
),
{% endif %}
readings AS (
    {% for source in sources %}
    {{ "UNION ALL BY NAME" if not loop.first }}
    ({{ metrics.readings(source, flag_key, "make_timestamptz(" ~ events_since ~ ")", with_records=false, is_bill=is_bill) }})
    {% endfor %}
    {% if with_findings %}
    UNION ALL BY NAME
    -- Severe events without a flag. Each row is its own event, since only their presence counts. If it names a request,
    -- it has that request's time and variation. The feedback of a run without an assignment counts only then.
    SELECT unit_id, false AS is_outcome, coalesce(requested_at, event_time) AS event_time, variation AS named,
        hash(topic, partition, "offset", generation) AS copy, 0 AS checksum, 0 AS bytes, guardrail, confirmed,
        "values"['value'] AS severe_value
    FROM severe LEFT JOIN named_requests USING (unit_id, user_request_id)
    WHERE requested_at IS NOT NULL OR NOT source.is_unassigned(attributes)
    {% endif %}
)
SELECT * FROM readings WHERE {{ slice.contains_sql("unit_id") }}
