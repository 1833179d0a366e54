-- Metrics that read a table outside the lake. unit_views.py puts this into unit_views.sql for each table.
,
begun_$n AS (
    -- A row is a unit with its first window: an assigned one, or the one that its exposures name in an attribute.
    SELECT number, $unit AS unit_id, variation, window_start, checkpoint IS NULL AS is_open
    FROM first_windows
    WHERE $unit IS NOT NULL $once
),
by_unit_$n AS (
    -- A row is the first window of a unit, with the metrics of the table's rows in it.
    SELECT number, true AS counts_$n $aggregates
    FROM (
        SELECT number, window_start, event_time $readings
        FROM $relation
        JOIN begun_$n USING (unit_id)
        WHERE event_time >= window_start - INTERVAL $earliness MICROSECOND
            AND event_time < window_start + INTERVAL $longest MICROSECOND
        UNION ALL
        SELECT number, window_start, window_start $nothing FROM begun_$n WHERE NOT $is_assigned
    )
    GROUP BY number
)
