-- A row is a unit of the A/B test, in the variation that it met first. Use this view to compare variations: nothing that
-- happens after the assignment removes a unit from it or moves it to another variation. unit_views.py fills in the rest.
WITH open AS MATERIALIZED (
    -- A row is a unit whose metric window is still open.
    SELECT * FROM ($open_units) WHERE flag_key = $flag_key
),
undecided AS (
    -- A row is an outcome or guardrail that no fact has yet, with its value for each metric that reads it. One that was sent
    -- again counts once.
    SELECT DISTINCT unit_id, variation, kind, event_time, event_id $open_readings
    FROM source.open_events
    WHERE flag_key = $flag_key AND kind <> 'exposure'
),
answers AS (
    -- A row is an open unit that has outcomes or guardrails, with its metrics so far.
    SELECT open.unit_id, count_if(kind = 'outcome') AS outcomes $aggregates
    FROM undecided
    JOIN open USING (unit_id, variation)
    WHERE event_time >= window_start - INTERVAL $earliness MICROSECOND
    GROUP BY open.unit_id
),
corrections AS (
    -- A row is a fact that has outcomes or guardrails, with the metrics that not all facts carry as they are defined today.
    SELECT unit_id, variation, window_start $corrected_aggregates
    FROM (
        SELECT unit_id, fact_variation AS variation, window_start, event_time $corrected_readings
        FROM $corrected_events
        WHERE flag_key = $flag_key AND kind <> 'exposure' AND NOT mismatched
    )
    GROUP BY unit_id, variation, window_start
),
windows AS (
    -- A row is a metric window: a fact, or an open unit. Facts may stay longer than their events.
    SELECT
        epoch, unit_id, variation, window_start, window_end AS known_until, state, flags, outcomes, fallbacks, failures,
        attributes, partition, checkpoint, window_start >= coalesce(events_since, '-infinity') AS has_events $of_facts
    FROM facts
    LEFT JOIN retention USING (flag_key)
    LEFT JOIN corrections USING (unit_id, variation, window_start)
    WHERE flag_key = $flag_key
    UNION ALL BY NAME
    SELECT
        epoch, unit_id, variation, window_start, watermark AS known_until, state, flags, outcomes, fallbacks, failures,
        coalesce(map_from_entries(open.attributes), MAP {}) AS attributes, partition $of_open_units
    FROM open
    LEFT JOIN source.contracts USING (contract_version)
    LEFT JOIN answers USING (unit_id)
),
assigned AS (
    -- A row is a window with its marks. Left out are units that should not have been assigned at all; this was decided
    -- before any variation ran, so it affects all variations equally. A flag without states is always in its test.
    SELECT
        * EXCLUDE (state, flags, outcomes, fallbacks, failures),
        coalesce(outcomes, 0) > 0 AS answered,
        fallbacks > 0 AS fallback,
        failures > 0 AS failed,
        list_contains(flags, 'route_drift') AS route_drift,
        list_contains(flags, 'crossover') AS crossover,
        list_contains(flags, 'variation_mismatch') AS variation_mismatch
    FROM windows
    WHERE (state = 'ab' OR state IS NULL)
        AND NOT list_has_any(flags, ['excluded_unit', 'assignment_unit_mismatch', 'wrong_state'])
),
first_windows AS $kept (
    -- A row is the first window of a unit in an epoch. A unit that comes back has more; they are not independent of it.
    SELECT * $number
    FROM assigned
    QUALIFY row_number() OVER (PARTITION BY epoch, unit_id ORDER BY window_start, variation) = 1
)
$by_unit
SELECT
    epoch,
    unit_id,
    variation,
    window_start,
    answered $metrics,
    fallback,
    failed,
    route_drift,
    crossover,
    variation_mismatch,
    attributes,
    partition,
    checkpoint,
    known_until
FROM first_windows
$joined
