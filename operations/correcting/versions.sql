-- A row is a stored record of an outcome that may be selected: its original, a copy or a correction, of any time.
WITH outcomes AS NOT MATERIALIZED (
    SELECT * REPLACE (
        coalesce(record_partition, partition) AS partition,
        map_from_entries(attributes) AS attributes, map_from_entries("values") AS "values"
    )
    FROM source.records
    UNION ALL BY NAME
    -- The join may have kept a correction, and called its original a duplicate. An undo needs that original.
    SELECT *, {copy_key} AS copy
    FROM unjoined
    WHERE reason = 'duplicate' AND "values"['evidence.version'] IS NULL
    UNION ALL BY NAME
    SELECT *, '' AS flag_key, {unit_event_key} AS copy
    FROM unit_events
),
named AS NOT MATERIALIZED (
    SELECT *, hash(flag_key, unit_id, event, source.sent_id(event_id)) AS subject
    FROM outcomes
    WHERE kind = 'outcome' AND (len($events::VARCHAR[]) = 0 OR list_contains($events, event))
)
SELECT
    flag_key, variation, unit_id, event, event_id, event_time, "values", attributes, segments, trace_id, user_request_id,
    listed_calls, checksum, generation, topic, partition, "offset",
    if(fate = 'joined', contract_version, NULL) AS closed_under,
    hash(flag_key, unit_id, event) AS scope,
    hash(subject, copy) AS copy,
    hash(list_sort(map_entries("values"))) AS numbers,
    source.longest_window(nullif(flag_key, ''), event) AS reused_after
FROM named
WHERE subject IN (
    SELECT subject FROM named WHERE event_time >= make_timestamptz($since) AND event_time < make_timestamptz($until)
)
