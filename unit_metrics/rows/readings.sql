{% from "lake/table_readings.sql" import table_readings %}
-- A row is a reading that no event gives as it is: a row of a table, a fact, or a severe event at its request's time.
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
    (SELECT NULL::VARCHAR AS unit_id, NULL::VARCHAR AS named, false AS is_outcome, NULL::TIMESTAMPTZ AS event_time, 0::UBIGINT AS copy LIMIT 0)
    {% for source in sources if source.table %}
    UNION ALL BY NAME
    {{ table_readings(source) }}
    {% endfor %}
    {% if events_since and not sources[0].unit %}
    UNION ALL BY NAME
    -- A fact stands in for its deleted events, if it was computed as the metric is defined today.
    SELECT unit_id, variation AS named, outcomes > 0 AS is_outcome, window_start AS event_time,
        hash(variation, window_start) AS copy, 0 AS checksum
        {% for column in sources[0].columns %}
        {% set is_carried = "true" if column.carriers is none else "contract_version IN " ~ (column.carriers or [""]) | texts %}
        , if({{ is_carried }}, metrics[{{ column.metric.name | literal }}], NULL) AS {{ column.name }}
        {% endfor %}
    FROM source.facts
    WHERE flag_key = {{ flag_key | literal }} AND window_start < make_timestamptz({{ events_since }})
    {% endif %}
    {% if with_findings %}
    UNION ALL BY NAME
    -- Severe events without a flag. Each row is its own event, since only their presence counts. If it names a request,
    -- it has that request's time and variation. The feedback of a run without an assignment counts only then.
    SELECT unit_id, false AS is_outcome, coalesce(requested_at, event_time) AS event_time, variation AS named,
        hash(topic, partition, "offset", generation) AS copy, 0 AS checksum, guardrail, confirmed,
        "values"['value'] AS severe_value
    FROM severe LEFT JOIN named_requests USING (unit_id, user_request_id)
    WHERE requested_at IS NOT NULL OR NOT source.is_unassigned(attributes)
    {% endif %}
)
SELECT * FROM readings WHERE {{ slice.contains_sql("unit_id") }}
