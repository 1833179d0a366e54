{% from "query/metrics.sql" import in_window %}
-- A row is one of the `entries` (entering.py), with the metrics of its unit in the windows that begin with it.
-- `calls` (calls.sql) and `readings` (readings.sql) have all events of these units, each event once. Times are in µs.
WITH aftermaths AS (
    -- A row is the time from a call during an outage to the next call of its unit. Events in it are taken for
    -- outcomes of that call.
    SELECT unit, time AS since, lead(time, 1, 1::BIGINT << 62) OVER (PARTITION BY unit ORDER BY time) - {{ EARLINESS }} AS until
    FROM calls
    SEMI JOIN (SELECT unit FROM calls WHERE is_offline) USING (unit)
    QUALIFY is_offline
),
paired_readings AS (
    -- A row is a reading beside an entry of its unit. It is mismatched if it names a variation that the unit has not met.
    SELECT
        readings.*, entry, time - entered_at AS age,
        (variations_met >> named % 63 & 1 = 0) IS TRUE AS is_mismatched
    FROM readings
    ANTI JOIN aftermaths ON aftermaths.unit = readings.unit AND time >= since AND time < until
    JOIN entries ON entries.unit = readings.unit
    WHERE age >= -{{ EARLINESS }} AND age < {{ windows | max }}
),
counted_readings AS (
    -- A row is one of these with what it adds to each metric: NULL if it does not count, NaN if it lacks the field.
    SELECT
        entry, time AS event_time, checksum, is_mismatched, is_outcome, age < {{ sources[0].longest_window }} AS is_within
        {% for column in columns %}
        , if(NOT is_mismatched AND {{ in_window(column) }}, {{ column.name }}, NULL) AS {{ column.name }}_reading
        , nullif({{ column.name }}_reading, 'NaN') AS {{ column.name }}
        {% endfor %}
    FROM paired_readings
),
measurements AS (
    -- A row is an entry with its metrics.
    SELECT
        entry, bool_or(is_within AND is_outcome) AS answered, bool_or(is_within AND is_mismatched) AS variation_mismatch
        {% for column in columns %}{% for name, aggregate in column.summaries(query.with_ids).items() %}
        , {{ aggregate }} AS {{ name }}
        {% endfor %}{% endfor %}
    FROM counted_readings
    GROUP BY entry
)
SELECT
    entry, measurements.* EXCLUDE (entry)
    REPLACE (
        answered IS TRUE AS answered, variation_mismatch IS TRUE AS variation_mismatch
        {% for column in columns if column.may_report_calls %}
        , coalesce({{ column.name }}_events, 0) AS {{ column.name }}_events
        {% endfor %}
    )
    {% if query.unit %}
    , (SELECT count(DISTINCT assigned_id) FROM calls WHERE calls.unit = entries.unit AND NOT is_offline) AS members
    {% endif %}
    {% if query.only %}
    , ARRAY(SELECT [since, until] FROM aftermaths) AS aftermaths
    {% endif %}
FROM measurements
RIGHT JOIN entries USING (entry)
