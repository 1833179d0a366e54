-- A row is a missing event of the test, however often it was rejected. Records that nothing identifies count one by one.
-- Before its unit's entry, an unknown variation may be `off`, or a misspelling in the true entry, so the record is stray.
CREATE TEMP TABLE missing AS
WITH placed AS (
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
    FROM uncopied AS letter LEFT JOIN entries ON unit = unit_id
)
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
FROM unresolved
WHERE stage = 'close' AND EXISTS (FROM spans WHERE time >= since AND time < until) AND NOT EXISTS (
    FROM exposures
    WHERE unit = unit_id AND attribute IS NULL
        AND if(reason = 'late', is_late AND time = unresolved.time, time <= unresolved.time + $earliness)
);
