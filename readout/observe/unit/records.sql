-- A row is a record of the unit $unit, from the table that has it.
WITH with_flag AS (
    FROM source.records WHERE unit_id = $unit
),
counted AS (
    -- A row is the copy of an event that counts, with the time at which it counts.
    SELECT generation, topic, "offset", event_time AS counted_at
    FROM source.corrected('with_flag', flag_key, "values", max_gap := source.longest_window(flag_key, event))
    QUALIFY 1 = row_number() OVER (PARTITION BY flag_key, copy, reused_at ORDER BY $copy_order)
    UNION ALL
    SELECT generation, topic, "offset", event_time
    FROM source.current_unit_events
    WHERE unit_id = $unit
    QUALIFY 1 = row_number() OVER (PARTITION BY copy, reused_at ORDER BY $unit_event_order)
),
unit_records AS (
    SELECT
        'joined' AS fate, generation, topic, partition, "offset", event_time AS time, flag_key, variation, kind, event,
        fact_variation, window_start, mismatched, "values", model_route, prompt_version, retrieval_profile, settings,
        fallback_used, failed, guardrail, severity, confirmed, trace_id, user_request_id, event_id, checksum, attributes,
        segments, assignment_unit
    FROM events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'open' AS fate, generation, topic, partition, "offset", event_time AS time, flag_key, variation, kind, event, "values",
        model_route, prompt_version, retrieval_profile, settings, fallback_used, failed, guardrail, severity, confirmed, trace_id, event_id, checksum,
        user_request_id, attributes, segments, assignment_unit
    FROM open_events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'unjoined' AS fate, generation, reason, topic, partition, "offset", event_time AS time, flag_key, variation,
        -- Older rows have these fields only in the raw value. They are NULL if that value is in an envelope.
        coalesce(event, TRY(json_extract_string(value, '$.event'))) AS event,
        coalesce(trace_id, TRY(json_extract_string(value, '$.traceId'))) AS trace_id,
        kind, "values", model_route, prompt_version, retrieval_profile, settings, fallback_used, failed, guardrail, severity, confirmed,
        user_request_id, event_id, checksum, attributes, segments, assignment_unit
    FROM unjoined
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT
        'by_unit' AS fate, topic, partition, "offset", event_time AS time, kind, event, "values", guardrail, severity,
        confirmed, attributes, generation, trace_id, user_request_id
    FROM unit_events
    WHERE unit_id = $unit
    UNION ALL BY NAME
    SELECT 'refused' AS fate, reason, topic, partition, "offset", record_time AS time, flag_key, variation
    FROM refused
    WHERE unit_id = $unit
),
judged AS (
    -- Metrics read only the first copy of an event.
    SELECT
        unit_records.* REPLACE (coalesce(counted_at, time) AS time),
        if(counted_at <> time, time, NULL) AS own_time,
        counted_at IS NOT NULL AS is_counted
    FROM unit_records LEFT JOIN counted USING (generation, topic, "offset")
)
SELECT judged.* REPLACE (coalesce(judged.kind, topics.kind) AS kind)
FROM judged
LEFT JOIN topics USING (topic, partition)
ORDER BY time, topic, partition, "offset"
