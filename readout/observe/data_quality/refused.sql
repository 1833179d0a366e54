-- Counts the dead letters of $flag_key in $spans whose events have not arrived. A row is a `LetterCount`. Times are in µs.
WITH spans AS (
    SELECT unnest($spans::STRUCT(since BIGINT, until BIGINT)[], recursive := true)
),
metrics AS (
    -- A row is a metric of events. `attribute` names its unit, if that is not the assigned unit.
    SELECT unnest($metrics::STRUCT(
        kind TEXT, event TEXT, reads_flagless BOOL, attribute TEXT, per_call BOOL, min_age BIGINT, max_age BIGINT
    )[], recursive := true)
),
letters AS MATERIALIZED (
    -- A row is a dead letter that a figure could have read, unless the lake has read its replay. `why` is its waiver's.
    -- A time in the future does not say when the event happened, so such a record is undated too.
    SELECT letter.*, why, flag_key IS NOT DISTINCT FROM $flag_key AS names_flag,
        event_time IS NULL OR reason = 'future_timestamp' AS is_undated,
        epoch_us(if(is_undated, record_time, event_time)) AS time,
        concat(letter.topic, '/', letter.partition, '/', "offset", '@' || nullif(letter.generation, 1)) AS position,
        -- A valid copy has the same key. An ID that was made of a number has a hash of the content, so the key has only the number.
        CASE
            WHEN event_id = source.sent_id(event_id) THEN 'id ' || event_id
            WHEN $is_import AND is_undated THEN 'import ' || coalesce(source.sent_id(event_id), '')
            ELSE 'time ' || epoch_us(event_time) || coalesce(' ' || source.sent_id(event_id), '')
        END AS key
    FROM (
        -- Only an exposure or a guardrail event in the outcomes topic is rejected for a field that outcomes lack.
        SELECT *, coalesce(reason = 'schema_violation' AND field NOT IN $outcome_fields::TEXT[], false) AS is_other_kind
        FROM ({refused}) LEFT JOIN source.logs USING (generation, topic, partition)
        WHERE kind IS DISTINCT FROM 'outcome' OR is_other_kind OR event IS NULL OR event IN $read_outcomes::TEXT[]
        UNION ALL BY NAME
        -- These are valid, but have no exposure, or came late in a format that cannot count late records.
        SELECT generation, topic, partition, "offset", reason, 'close' AS stage, flag_key, variation, unit_id, event_time
        FROM unjoined
        WHERE flag_key = $flag_key AND (reason = 'no_exposure' OR (reason = 'late' AND kind IS NULL))
    ) AS letter
    LEFT JOIN settled ON (settled.generation, settled.topic, settled.partition, block)
        = (letter.generation, letter.topic, letter.partition, "offset" // $block_size)
        AND (bits >> ("offset" % $block_size)::UBIGINT) & 1 = 1
    WHERE bits IS NULL OR why IS NOT NULL
),
exposures AS MATERIALIZED (
    -- A row is an exposure of a unit with a dead letter. That unit may be an attribute, such as a customer.
    SELECT attribute, if(attribute IS NULL, unit_id, source.value_of(attributes, attribute)) AS unit, variation,
        epoch_us(event_time) AS time, window_start IS NULL AS is_late, {is_excluded} AS is_excluded
    FROM source.records, (SELECT attribute FROM metrics UNION SELECT NULL)
    WHERE flag_key = $flag_key AND kind = 'exposure' AND unit IN (SELECT unit_id FROM letters)
),
entries AS MATERIALIZED (
    -- A row is such a unit in the test, with the variation that it met first, and its next call or the next experiment.
    SELECT entry.*, least(min(later.time), $next_experiment) AS followed_until
    FROM (
        SELECT attribute, unit, arg_min(variation, (time, variation)) AS met, min(time) AS first_call, max(time) AS last_call
        FROM exposures JOIN spans ON time >= since AND time < until
        WHERE NOT is_excluded
        GROUP BY ALL
    ) AS entry
    LEFT JOIN exposures AS later ON later.unit = entry.unit AND later.attribute IS NOT DISTINCT FROM entry.attribute AND time > last_call
    GROUP BY ALL
),
rejected AS MATERIALIZED (
    -- A row is a rejected record of the flag or of such a unit. Without an ID, `nth` tells apart the rows of one import.
    SELECT *, min("offset") OVER (PARTITION BY unit_id, kind, key) AS first_rejection,
        row_number() OVER (PARTITION BY unit_id, kind, key, record_time ORDER BY "offset") AS nth
    FROM letters
    WHERE stage <> 'close' AND (names_flag OR unit_id IN (SELECT unit FROM entries))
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
),
placed AS (
    -- A row is a rejected record without a copy, and an entry of its unit. A record without a flag may name a
    -- metric's event instead. Metrics select guardrail events by a field that the lake lacks.
    SELECT *, names_flag AND list_contains($variations, variation) AS names_variation, -- NULL if it names none
        time < first_call - $earliness AS is_early,
        flag_key IS NULL AND event IS NOT NULL AND EXISTS (
            FROM metrics WHERE kind = letter.kind AND if(kind = 'guardrail', reads_flagless, event = letter.event)
        ) AS names_metric,
        EXISTS (
            FROM metrics
            WHERE kind = letter.kind AND attribute IS NOT DISTINCT FROM entries.attribute
                AND (kind = 'guardrail' OR coalesce(event = letter.event, true))
                AND (is_undated OR time >= first_call + min_age AND time < if(per_call, last_call, first_call) + max_age)
        ) AS fits_metric
    FROM rejected AS letter ANTI JOIN copied USING (position) LEFT JOIN entries ON unit = unit_id
),
missing AS (
    -- A row is a missing event of the test, however often it was rejected. Records that nothing identifies count one by one.
    -- Before its unit's entry, an unknown variation may be `off`, or a misspelling in the true entry, so the record is stray.
    SELECT if(names_variation, variation, coalesce(met, variation)) AS variation, reason, unit_id, why, position,
        if(names_flag, is_early AND NOT names_variation, NOT names_metric) AS is_stray,
        if(is_stray OR NOT names_flag, concat_ws(' ', reason, flag_key, field, if(names_flag, placed.variation, NULL)), NULL) AS fault,
        if(is_stray, first_call // $minute * $minute, NULL) AS stray_entry
    FROM placed
    WHERE CASE
        WHEN names_metric AND NOT fits_metric THEN false
        WHEN is_early AND kind = 'outcome' AND NOT is_other_kind THEN false -- but an exposure could have been its unit's entry
        WHEN EXISTS (FROM spans WHERE time >= since AND time < until) THEN true
        -- A metric window may outlast the spans, and an undated record may be published after them, as by a judge.
        ELSE if(is_undated, kind <> 'exposure' AND NOT is_early AND time < followed_until, fits_metric)
    END
    QUALIFY 1 = row_number() OVER (
        PARTITION BY unit_id, kind, if($is_import, NULL, event), -- rows that 0.13.0 skipped have no name
            coalesce(if(unit_id IS NULL, position, event_id), key || if($is_import, nth, 0), position)
        ORDER BY why NULLS FIRST, names_flag DESC, time, position, attribute NULLS FIRST
    )
    UNION ALL
    -- A row is an unjoined record whose exposure has not arrived since.
    SELECT variation, reason, unit_id, why, position, false, NULL, NULL
    FROM letters
    WHERE stage = 'close' AND EXISTS (FROM spans WHERE time >= since AND time < until) AND NOT EXISTS (
        FROM exposures
        WHERE unit = unit_id AND attribute IS NULL
            AND if(reason = 'late', is_late AND time = letters.time, time <= letters.time + $earliness)
    )
),
by_unit AS (
    -- A row counts a unit's missing events with one fault, or its stray records with any fault.
    SELECT variation, reason, fault, why, stray_entry, unit_id, count(*) AS records, max(position) AS example FROM missing GROUP BY ALL
    UNION ALL
    SELECT variation, '', '', why, stray_entry, unit_id, count(*), max(position) FROM missing
    WHERE stray_entry IS NOT NULL AND why IS NULL
    GROUP BY variation, why, stray_entry, unit_id
)
SELECT variation, reason, fault, why, stray_entry, records, count(*), max(example) FROM by_unit GROUP BY ALL ORDER BY ALL
