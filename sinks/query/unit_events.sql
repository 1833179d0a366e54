-- Metrics whose events may name their unit alone. unit_views.py puts this into unit_views.sql for these metrics only: facts
-- do not carry such events, so all events of the metrics are read.
,
begun_$n AS (
    -- A row is a unit with its first window: an assigned one, or the one that its exposures name in an attribute.
    SELECT number, $unit AS unit_id, variation, window_start, checkpoint IS NULL AS is_open
    FROM first_windows
    WHERE $unit IS NOT NULL $once
),
alone_$n AS (
    -- A row is an event that names its unit alone, with its value for each metric that reads it. One that was sent again
    -- counts once: by its name and ID, or without an ID by all that it says.
    SELECT number, any_value(window_start) AS window_start, arg_min(event_time, "offset") AS event_time $firsts
    FROM (
        SELECT
            number, window_start, event_time, "offset", hash(kind, event, guardrail, event_id) AS identity,
            CASE WHEN event_id IS NULL THEN hash(event_time, "values", attributes) END AS content
            $readings
        FROM unit_events
        JOIN begun_$n USING (unit_id)
        WHERE ($is_read)
            AND event_time >= window_start - INTERVAL $earliness MICROSECOND
            AND event_time < window_start + INTERVAL $longest MICROSECOND
    )
    GROUP BY number, identity, content
),
assigned_$n AS (
    -- A row is another event that these metrics read: it names the flag.
    SELECT number, begun_$n.window_start, event_time $readings
    FROM events
    JOIN begun_$n
        ON events.unit_id = begun_$n.unit_id
        AND events.fact_variation = begun_$n.variation
        AND events.window_start = begun_$n.window_start
    WHERE $is_assigned AND flag_key = $flag_key AND NOT mismatched AND ($is_read)
    UNION ALL
    SELECT number, window_start, event_time $names
    FROM undecided
    JOIN begun_$n USING (unit_id, variation)
    WHERE $is_assigned AND is_open AND event_time >= window_start - INTERVAL $earliness MICROSECOND
),
by_unit_$n AS (
    -- A row is the first window of a unit, with the metrics of all these events.
    SELECT number, true AS counts_$n $aggregates
    FROM (
        FROM alone_$n
        UNION ALL FROM assigned_$n
        UNION ALL SELECT number, window_start, window_start $nothing FROM begun_$n WHERE NOT $is_assigned
    )
    GROUP BY number
)
