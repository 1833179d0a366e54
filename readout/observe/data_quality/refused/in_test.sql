-- A row is an event, however often it was rejected, with its `Standing` in the test.
CREATE TEMP TABLE standings AS
WITH with_entries AS MATERIALIZED (
    -- A row is a rejected record, and an entry of its unit if there is any.
    FROM rejections LEFT JOIN entries ON unit = unit_id
),
other_flags AS (
    -- A row is an unknown flag and a variation that belong to another test. After a misspelt flag key, all units that are
    -- said to have a variation have met it. Another flag agrees only by chance, so the limit is halfway between the two.
    SELECT flag_key, variation
    FROM (SELECT DISTINCT flag_key, variation, named, unit_id, met FROM with_entries WHERE NOT names_flag)
    LEFT JOIN (SELECT unnest($shares::STRUCT(named TEXT, share DOUBLE)[], recursive := true)) USING (named)
    GROUP BY flag_key, variation
    HAVING avg((named IS NOT DISTINCT FROM met)::INT) < (1 + coalesce(max(share), 0)) / 2
),
backfills AS (
    -- A row is a topic partition, with the last offset of a valid event that is no newer than the test.
    SELECT generation, topic, partition, max("offset") AS last_offset
    FROM (
        SELECT generation, topic, coalesce(record_partition, partition) AS partition, "offset", unit_id, event_time
        FROM source.records
        WHERE flag_key = $flag_key
        UNION ALL
        SELECT generation, topic, partition, "offset", unit_id, event_time FROM unit_events
    )
    WHERE epoch_us(event_time) < $last_window_end AND unit_id IN (SELECT unit FROM with_entries WHERE time >= $published_until)
    GROUP BY ALL
),
placed AS (
    -- A row is such a record, with all that places it. A record without a flag may name a metric's event instead.
    SELECT *,
        -- A variation for staff mostly answers. An unknown name that mostly fails comes from a candidate's error handler.
        avg((route_variation IS NOT NULL)::INT) OVER (PARTITION BY names_flag, kind, variation) > 0.5 AS is_name_of_failures,
        -- Once a unit has entered, its valid exposures say more than the route of a rejected one.
        if(names_flag, coalesce(named, if(met IS NULL AND is_name_of_failures, route_variation, NULL)), NULL) AS stated,
        -- The time of publishing may come from the same clock as a local time.
        time < first_call - if(field = 'timestamp', $max_clock_error, $earliness) AS is_early,
        time >= $published_until AND (met IS NOT NULL OR NOT names_flag) AND NOT $is_import AND "offset" > coalesce(last_offset, -1)
            AND NOT (names_flag AND (kind = 'exposure' OR is_other_kind)) AS is_long_after,
        -- Metrics select guardrail events by a field that the lake lacks.
        flag_key IS NULL AND event IS NOT NULL AND EXISTS (
            FROM metrics WHERE kind = letter.kind AND if(kind = 'guardrail', reads_flagless, event = letter.event)
        ) AS names_metric,
        EXISTS (
            FROM metrics
            WHERE kind = letter.kind AND attribute IS NOT DISTINCT FROM letter.attribute
                AND (kind = 'guardrail' OR coalesce(event = letter.event, true))
                AND (is_undated OR time >= first_call + min_age AND time < if(per_call, last_call, first_call) + max_age)
        ) AS fits_metric
    FROM with_entries AS letter LEFT JOIN backfills USING (generation, topic, partition)
),
judged AS (
    -- A row is a rejected event. Records that nothing identifies count one by one.
    SELECT *, names_metric AND NOT fits_metric AND met IS NOT NULL AS misses_metric,
        CASE
            WHEN EXISTS (FROM other_flags WHERE flag_key = placed.flag_key AND variation = placed.variation) THEN 'foreign'
            WHEN has_copy THEN 'copied'
            -- A severe finding counts after the metric windows too.
            WHEN is_long_after OR (misses_metric AND kind <> 'guardrail') THEN 'outside'
            WHEN is_early AND kind = 'outcome' AND NOT is_other_kind THEN 'outside' -- but an exposure could have been the entry
            -- A metric window may outlast the spans, and an undated record may be published after them, as by a judge.
            WHEN NOT is_in_spans AND if(is_undated, kind <> 'exposure' AND NOT is_early AND time < followed_until, fits_metric) IS NOT TRUE
                THEN 'outside'
            WHEN why IS NOT NULL THEN 'waived'
            -- Before its unit's entry, an unknown variation may be `off`, or a misspelling in the true entry.
            WHEN if(names_flag, is_early AND stated IS NULL AND variation IS NOT NULL, NOT names_metric OR misses_metric) THEN 'stray'
            ELSE 'missing'
        END AS standing
    FROM placed
    QUALIFY 1 = row_number() OVER (
        PARTITION BY unit_id, kind, if($is_import, NULL, event), -- rows that 0.13.0 skipped have no name
            coalesce(if(unit_id IS NULL, position, event_id), key || if($is_import, nth, 0), position)
        ORDER BY standing IN ('copied', 'foreign', 'outside'), why NULLS FIRST, names_flag DESC, time, position, attribute NULLS FIRST
    )
)
SELECT standing, coalesce(stated, met, variation) AS variation, reason, unit_id, why, position,
    if(
        standing = 'stray' OR (standing = 'missing' AND flag_key IS DISTINCT FROM $flag_key),
        concat_ws(' ', reason, flag_key, field, if(names_flag, judged.variation, NULL)), NULL
    ) AS fault,
    if(standing = 'stray', first_call // $minute * $minute, NULL) AS stray_entry
FROM judged
UNION ALL BY NAME
-- A row is a rejected record that no figure reads, or that names neither the flag nor a unit of the test.
-- One without a unit may be a guest's, or a candidate's. Its `fault` is its name, until any record of that name is waived.
SELECT if(is_unread, 'unread', 'unrelated') AS standing, reason, why, position,
    if(lacks_unit AND time >= $first_candidate_call AND count(why) OVER (PARTITION BY lacks_unit, name) = 0, name, NULL) AS fault
FROM (
    -- A record's key stands in for a unit that it lacks, but may be the ID of a ticket.
    SELECT *, flag_key IS NULL AND (unit_id IS NULL OR field = 'unitId') AS lacks_unit,
        CASE kind WHEN 'outcome' THEN event WHEN 'guardrail' THEN '' END AS name
    FROM unresolved ANTI JOIN rejections USING (position)
    WHERE stage <> 'close' AND (names_flag OR is_in_spans)
)
UNION ALL BY NAME
-- A row is an unjoined record whose exposure has not arrived since, or that follows the windows of its unit's exposures.
SELECT variation, reason, unit_id, why, position,
    CASE WHEN exposed_at IS NOT NULL THEN 'outside' WHEN why IS NOT NULL THEN 'waived' WHEN reason = 'late' THEN 'missing' ELSE 'unexposed' END AS standing
FROM (
    SELECT *, (
        SELECT max(time) FROM exposures
        WHERE unit = unit_id AND attribute IS NULL
            AND if(reason = 'late', is_late AND time = unresolved.time, time <= unresolved.time + allowed_earliness)
    ) AS exposed_at
    FROM unresolved
    WHERE stage = 'close' AND is_in_spans
)
WHERE exposed_at IS NULL OR (is_dead_letter AND time >= exposed_at + $longest_window);
