-- A row is a record of the unit $unit, from the table that has it.
WITH found AS (
    SELECT
        'joined' AS fate, topic, partition, "offset", event_time AS time, flag_key, variation, kind, event,
        fact_variation, window_start, mismatched, "values", model_route, prompt_version, retrieval_profile,
        fallback_used, failed, guardrail, severity, confirmed, trace_id
    FROM events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'open' AS fate, topic, partition, "offset", event_time AS time, flag_key, variation, kind, event, "values",
        model_route, prompt_version, retrieval_profile, fallback_used, failed, guardrail, severity, confirmed, trace_id
    FROM open_events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'unjoined' AS fate, reason, topic, partition, "offset", event_time AS time, flag_key, variation,
        -- Of a published event; NULL if it is in an envelope.
        TRY(json_extract_string(value, '$.event')) AS event, TRY(json_extract_string(value, '$.traceId')) AS trace_id
    FROM unjoined
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'by_unit' AS fate, topic, partition, "offset", event_time AS time, kind, event, "values", guardrail, severity,
        confirmed
    FROM unit_events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT 'refused' AS fate, reason, topic, partition, "offset", record_time AS time, flag_key, variation
    FROM refused
    WHERE unit_id = $unit
)
SELECT found.* REPLACE (coalesce(found.kind, topics.kind) AS kind)
FROM found
LEFT JOIN topics USING (topic, partition)
ORDER BY time, topic, partition, "offset"
