{% import "lake/metrics.sql" as metrics %}
-- A row is an event of one unit that a metric reads, with its time and its reading.
SELECT epoch_us(min(event_time)), any_value(reading)
FROM (
    SELECT copy, event_time, {{ metrics.event_reading(column, has_maps=false) }} AS reading
    FROM source.records
    WHERE flag_key = $flag_key AND unit_id = $unit_id
    UNION ALL
    SELECT copy, event_time, {{ metrics.event_reading(column, has_maps=true) }}
    FROM source.unit_records
    WHERE unit_id = $unit_id
)
WHERE isfinite(reading) AND epoch_us(event_time) >= $since
GROUP BY copy
