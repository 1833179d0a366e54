{% import "lake/metrics.sql" as metrics %}
-- A row is a reading that is not an event with a flag: an event without a flag, a row of a table, or a fact.
{% set is_bill = "(kind = 'outcome' AND user_request_id IS NOT NULL AND event IN " ~ bill_names | texts ~ ")" %}
WITH readings AS (
    {% for source in sources %}
    {{ "UNION ALL BY NAME" if not loop.first }}
    ({{ metrics.readings(source, flag_key, "make_timestamptz(" ~ events_since ~ ")", with_records=false, is_bill=is_bill) }})
    {% endfor %}
    {% if with_findings %}
    UNION ALL BY NAME
    -- Severe findings without a flag. Each row is its own event, since only their presence counts.
    SELECT unit_id, false AS is_outcome, event_time, hash(topic, partition, "offset", generation) AS copy, 0 AS checksum,
        0 AS bytes, guardrail, confirmed
    FROM unit_events
    WHERE kind = 'guardrail' AND severity = 'severe' AND abs("values"['value']) >= {{ MIN_FINDING_SCORE }}
    {% endif %}
)
SELECT * FROM readings WHERE {{ slice.contains_sql("unit_id") }}
