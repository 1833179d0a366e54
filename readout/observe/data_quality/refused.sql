-- Counts the dead letters of $flag_key in $spans whose events have not arrived, by variation and reason. Times are in µs.
WITH spans AS (
    SELECT unnest($spans::STRUCT(since BIGINT, until BIGINT)[], recursive := true)
),
metrics AS (
    -- A row is a metric of events. `attribute` names its unit, if that is not the assigned unit.
    SELECT unnest($metrics::STRUCT(
        kind TEXT, event TEXT, reads_flagless BOOL, attribute TEXT, per_call BOOL, min_age BIGINT, max_age BIGINT
    )[], recursive := true)
),
rejected AS MATERIALIZED (
    -- A row is a rejected record of this flag or of none, unless the lake has read its replay. A dismissal changes nothing.
    -- A time in the future does not say when the event happened, so such a record is undated too.
    SELECT
        reason, flag_key, variation, unit_id, kind, event, event_id, event_time,
        -- An ID that was made of a number has a hash of the content, so a valid copy has another ID.
        coalesce(event_id = source.sent_id(event_id), false) AS has_own_id,
        if(kind = 'outcome', event_version, NULL) AS version,
        event_time IS NULL OR reason = 'future_timestamp' AS is_undated,
        epoch_us(if(is_undated, record_time, event_time)) AS time,
        concat_ws('/', generation, topic, partition, "offset") AS position
    FROM (SELECT *, "offset" // $block_size AS block FROM refused)
    LEFT JOIN source.logs USING (generation, topic, partition)
    LEFT JOIN replayed USING (generation, topic, partition, block)
    WHERE reason <> 'rerouted' AND (flag_key = $flag_key OR flag_key IS NULL)
        AND (coalesce(bits, 0) >> ("offset" % $block_size)::UBIGINT) & 1 = 0
),
unjoined_letters AS MATERIALIZED (
    -- A row is a valid record that has no exposure, or came late in a format that cannot count late records.
    SELECT reason, variation, unit_id, epoch_us(event_time) AS time
    FROM unjoined
    WHERE flag_key = $flag_key AND (reason = 'no_exposure' OR (reason = 'late' AND kind IS NULL))
),
arrived AS MATERIALIZED (
    -- A row is a valid event of one of these units.
    SELECT unit_id, kind, event, event_id, event_time, source.value_of("values", 'evidence.version') AS version,
        window_start IS NULL AS is_late
    FROM source.records
    WHERE flag_key = $flag_key AND unit_id IN (SELECT unit_id FROM rejected UNION SELECT unit_id FROM unjoined_letters)
    UNION ALL
    SELECT unit_id, kind, event, event_id, event_time, "values"['evidence.version'], false
    FROM unit_events
    WHERE unit_id IN (SELECT unit_id FROM rejected)
),
matches AS (
    -- A row is a rejected record and a valid event that its ID or time points to. One join with alternatives would
    -- compare all records of a unit with each other.
    SELECT rejected.*, arrived.event AS valid_event, arrived.version AS valid_version
    FROM rejected JOIN arrived USING (unit_id, kind, event_id)
    WHERE has_own_id
    UNION ALL
    SELECT rejected.*, arrived.event, arrived.version
    FROM rejected JOIN arrived USING (unit_id, kind, event_time)
    WHERE NOT has_own_id
    UNION ALL
    -- An import has no replays, so any event of the unit stands for a row without a time.
    SELECT rejected.*, arrived.event, arrived.version
    FROM rejected JOIN arrived USING (unit_id, kind)
    WHERE $is_import AND NOT has_own_id AND rejected.event_time IS NULL
),
missing AS MATERIALIZED (
    -- A row is a rejected record without a valid copy. An original is no copy of its correction.
    FROM rejected
    ANTI JOIN (
        FROM matches WHERE coalesce(valid_event = event, true) AND (version IS NULL OR valid_version >= version)
    ) USING (position)
),
exposures AS MATERIALIZED (
    -- A row is an exposure of a unit with a missing record. That unit may be an attribute, such as a customer.
    SELECT NULL::TEXT AS attribute, unit_id, variation, epoch_us(event_time) AS time
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'exposure' AND unit_id IN (SELECT unit_id FROM missing)
    UNION ALL
    SELECT attribute, source.value_of(attributes, attribute) AS id, variation, epoch_us(event_time)
    FROM source.records, (SELECT DISTINCT attribute FROM metrics WHERE attribute IS NOT NULL)
    WHERE flag_key = $flag_key AND kind = 'exposure' AND id IN (SELECT unit_id FROM missing)
),
entries AS (
    -- A row is such a unit with an exposure in the spans, and the variation that it met first.
    SELECT attribute, unit_id, arg_min(variation, (time, variation)) AS met, min(time) AS first_call, max(time) AS last_call
    FROM exposures
    JOIN spans ON time >= since AND time < until
    GROUP BY ALL
),
followed AS (
    -- A row is an entry, with the time of its unit's first call after the spans, or else of the next experiment.
    SELECT entries.*, least(min(later.time), $next_experiment) AS followed_until
    FROM entries
    LEFT JOIN exposures AS later
        ON later.unit_id = entries.unit_id AND later.attribute IS NOT DISTINCT FROM entries.attribute AND later.time > last_call
    GROUP BY ALL
),
placed AS (
    -- A row is a missing record with an entry of its unit. An undated record may be published after the spans, as by a
    -- judge. It then belongs to its unit's entry, until the unit calls again or the next experiment begins.
    SELECT *,
        EXISTS (FROM spans WHERE time >= since AND time < until)
            OR (is_undated AND kind <> 'exposure' AND time >= first_call - $earliness AND time < followed_until) AS is_in_spans
    FROM missing
    LEFT JOIN followed USING (unit_id)
),
with_flag AS (
    -- A row is a missing record of the flag. If no version of the flag file has its variation, it gets that of its unit.
    SELECT * REPLACE (if(list_contains($variations, variation), variation, coalesce(met, variation)) AS variation)
    FROM placed
    WHERE flag_key IS NOT NULL AND is_in_spans
    QUALIFY 1 = row_number() OVER (PARTITION BY position ORDER BY attribute NULLS FIRST)
),
without_flag AS (
    -- A row is a missing record without a flag that a metric could have counted. The metrics of guardrail events select
    -- them by a field that the lake lacks.
    SELECT * REPLACE (met AS variation)
    FROM placed
    WHERE flag_key IS NULL AND met IS NOT NULL AND EXISTS (
        FROM metrics
        WHERE metrics.kind = placed.kind AND metrics.attribute IS NOT DISTINCT FROM placed.attribute
            AND if(placed.event IS NULL OR placed.kind = 'guardrail', reads_flagless, placed.event = metrics.event)
            AND if(is_undated, is_in_spans, time >= first_call + min_age AND time < if(per_call, last_call, first_call) + max_age)
    )
),
letters AS (
    -- A row is a missing event, however often it was rejected. Records that nothing identifies count one by one.
    SELECT variation, reason, unit_id
    FROM (FROM with_flag UNION ALL FROM without_flag)
    QUALIFY 1 = row_number() OVER (
        PARTITION BY unit_id, kind, CASE
            WHEN unit_id IS NULL THEN position
            WHEN event_id IS NOT NULL THEN concat('id ', event_id, ' ', event)
            WHEN event_time IS NOT NULL OR $is_import THEN concat('time ', epoch_us(event_time), ' ', event)
            ELSE position
        END
        ORDER BY time, position, attribute NULLS FIRST
    )
    UNION ALL
    -- A row is an unjoined record whose exposure has not arrived since.
    SELECT variation, reason, unit_id
    FROM unjoined_letters AS letter
    WHERE EXISTS (FROM spans WHERE time >= since AND time < until) AND NOT EXISTS (
        FROM arrived
        WHERE arrived.unit_id = letter.unit_id AND kind = 'exposure'
            AND if(reason = 'late', is_late AND epoch_us(event_time) = time, epoch_us(event_time) <= time + $earliness)
    )
)
SELECT variation, reason, count(*), count(DISTINCT unit_id)
FROM letters
GROUP BY ALL
ORDER BY ALL
