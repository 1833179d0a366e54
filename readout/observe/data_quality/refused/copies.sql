-- A row is a rejected record of the flag or of a unit of the test, which a figure could have read.
CREATE TEMP TABLE rejections AS
WITH unitless AS (
    -- A row is the name of a metric's event that came without a flag and a unit, but only since a candidate has run.
    SELECT event FROM metrics SEMI JOIN (FROM unresolved WHERE flag_key IS NULL AND unit_id IS NULL) USING (event) WHERE reads_flagless
    EXCEPT
    SELECT event FROM unresolved WHERE flag_key IS NULL AND unit_id IS NULL AND epoch_us(record_time) < $first_candidate_call
),
rates AS (
    -- A row says how many such events the units of a variation have, with the variance of that mean.
    SELECT event, variation, avg(events) AS mean, var_samp(events) / count(*) AS variance
    FROM (
        SELECT event, variation, count(event_time) AS events
        FROM unitless
        CROSS JOIN (
            SELECT unit_id, arg_min(variation, event_time) AS variation
            FROM source.records SEMI JOIN spans ON epoch_us(event_time) >= since AND epoch_us(event_time) < until
            WHERE flag_key = $flag_key AND kind = 'exposure' AND EXISTS (FROM unitless)
            GROUP BY ALL
        )
        LEFT JOIN unit_events USING (unit_id, event)
        GROUP BY event, variation, unit_id
    )
    GROUP BY ALL
),
rejected AS MATERIALIZED (
    -- Without an ID, `nth` tells apart the rows of one import.
    SELECT *, min("offset") OVER (PARTITION BY unit_id, kind, key) AS first_rejection,
        row_number() OVER (PARTITION BY unit_id, kind, key, record_time ORDER BY "offset") AS nth
    FROM unresolved
    WHERE stage <> 'close' AND NOT is_unread AND (
        names_flag OR unit_id IN (SELECT unit FROM entries)
        -- Such events may be the purchases of guests. They matter only if a candidate's units clearly lack some.
        OR (flag_key IS NULL AND unit_id IS NULL AND event IN (
            SELECT event FROM rates AS own JOIN rates AS control USING (event)
            WHERE control.variation = $control AND control.mean - own.mean > 3 * sqrt(control.variance + own.variance)
        ))
    )
),
arrived AS (
    -- A row counts the different valid events of a unit that have a key, a name and a version.
    SELECT unit_id, kind, key, event, version, count(DISTINCT copy) AS events, max("offset") AS last_offset
    FROM (
        SELECT unit_id, kind, event, event_id, event_time, "offset", copy, source.value_of("values", 'evidence.version') AS version
        FROM source.records
        WHERE flag_key = $flag_key AND unit_id IN (SELECT unit_id FROM rejected WHERE key IS NOT NULL)
        UNION ALL
        SELECT unit_id, kind, event, event_id, event_time, "offset", hash(event_id, event, "values"), "values"['evidence.version']
        FROM unit_events
        WHERE unit_id IN (SELECT unit_id FROM rejected WHERE key IS NOT NULL)
    )
    CROSS JOIN unnest([
        'id ' || event_id, 'import ', 'import ' || source.sent_id(event_id),
        'time ' || epoch_us(event_time), 'time ' || epoch_us(event_time) || ' ' || source.sent_id(event_id)
    ]) AS keys(key)
    SEMI JOIN rejected USING (unit_id, kind, key)
    GROUP BY ALL
),
copied AS (
    -- A row is a rejected record with a valid copy. An original is no copy of its correction. A time that several events
    -- share identifies none of them. An import stores its skipped rows last, so a later offset is of a later import.
    SELECT position
    FROM rejected JOIN arrived USING (unit_id, kind, key)
    WHERE coalesce(arrived.event = rejected.event, true) AND (kind <> 'outcome' OR event_version IS NULL OR version >= event_version)
    GROUP BY position, key, first_rejection
    HAVING key ^@ 'id ' OR (key ^@ 'time ' AND sum(events) = 1) OR ($is_import AND max(last_offset) > first_rejection)
)
SELECT *, position IN (FROM copied) AS has_copy FROM rejected;
