{% import "lake/metrics.sql" as metrics %}
{% set column = source.columns[0] %}
{% set owner = "source.value_of(attributes, " ~ source.unit | literal ~ ")" if source.unit else "unit_id" %}
-- A row is a `chosen` unit with the trace of its worst reading, or of the last traced exposure before that reading.
WITH readings AS (
    SELECT unit, epoch_us(event_time) AS time, time - entered_at AS age, {{ column.name }} AS reading
    FROM ({{ metrics.readings(source, flag_key, "'-infinity'") }})
    JOIN chosen ON unit = hash(unit_id)
),
worst AS (
    SELECT unit, arg_max(time, (reading * {{ sign }}, time)) AS time
    FROM readings
    WHERE {{ metrics.in_window(column) }} AND NOT isnan(reading)
    GROUP BY unit
),
traced AS (
    SELECT place, trace_id, epoch_us(event_time) - coalesce(worst.time, entered_at) AS delay
    FROM source.records AS records
    JOIN chosen ON chosen.unit = hash({{ owner }}) AND chosen.variation = records.variation
    LEFT JOIN worst USING (unit)
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND trace_id IS NOT NULL
        AND epoch_us(event_time) - entered_at BETWEEN 0 AND {{ column.metric.window_us - 1 }}
)
SELECT place, arg_min(trace_id, (delay > 0, abs(delay), trace_id)) AS trace_id
FROM traced
GROUP BY place
