{% import "lake/metrics.sql" as metrics %}
-- A row is an event that a metric reads in one assigned unit's window, with its time and its reading.
WITH own AS (FROM source.records WHERE flag_key = {{ flag_key | literal }} AND unit_id = $unit_id),
entry AS (SELECT epoch_us(min(event_time)) AS entered_at FROM own WHERE kind = 'exposure' AND epoch_us(event_time) >= $since),
readings AS (
    SELECT copy, event_time, {{ metrics.event_reading(column, has_maps=false) }} AS reading FROM own
    UNION ALL
    SELECT copy, event_time, {{ metrics.event_reading(column, has_maps=true) }}
    FROM source.current_unit_events WHERE unit_id = $unit_id AND {{ metrics.counts_for_flag(column, flag_key) }}
)
SELECT epoch_us(min(event_time)), any_value(reading)
FROM (SELECT *, epoch_us(event_time) - entered_at AS age FROM readings, entry)
WHERE isfinite(reading) AND {{ metrics.in_window(column) }}
GROUP BY copy
