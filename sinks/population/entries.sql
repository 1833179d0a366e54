{% from "query/metrics.sql" import in_window %}
-- A row is an entry: a unit at its first call in one or more scopes, with what happened in its metric windows.
-- `calls` (calls.sql) and `readings` (readings.sql) have all events of some units, each event once. Times are in µs.
WITH online_calls AS NOT MATERIALIZED (
    -- A row is a call outside an outage. `place` orders the calls: by time, and those of one time by variation.
    SELECT *, time::HUGEINT << 64 | (variation::UBIGINT << 48 | copy >> 16) AS place
    FROM calls
    WHERE NOT is_offline
),
openers AS (
    -- A row is the first call of a unit in a combination of scopes.
    SELECT * EXCLUDE (place), hash(place) AS entry, time AS entered_at
    FROM online_calls
    SEMI JOIN (SELECT min(place) AS place FROM online_calls WHERE scopes > 0 GROUP BY unit, scopes) USING (place)
),
paired_calls AS (
    -- A row is a call of an opener's unit: an earlier one, or one within the longest metric window.
    SELECT
        online_calls.*, entry, online_calls.variation <> openers.variation AS has_crossed,
        online_calls.time - entered_at AS age, age >= 0 AS is_within
    FROM online_calls
    JOIN openers USING (unit)
    WHERE age < {{ windows | max }}
),
histories AS (
    -- A row is an opener, with what became of these calls.
    SELECT
        entry,
        bit_or(if(is_within, 0::UTINYINT, scopes)) AS earlier_scopes,
        bit_or(1::BIGINT << variation % 63) AS variations_met,
        count(nullif(is_within, false))::INTEGER AS calls,
        count(nullif(is_within AND (failed OR cancelled), false))::INTEGER AS unanswered,
        count(nullif(is_within AND fell_back, false))::INTEGER AS fallbacks,
        (max(age) // 1000000)::INTEGER AS active_seconds,
        bool_or(is_within AND failed) AS failed,
        bool_or(is_within AND cancelled) AS cancelled,
        bool_or(is_within AND has_drifted) AS route_drift,
        bool_or(is_within AND has_crossed) AS crossover
        {% for route, window in routes_and_windows %}
        , avg(if(is_within AND age < {{ window }}, 100 * (routes >> {{ route }} & 1), NULL)::FLOAT)::UTINYINT AS ran_{{ route }}_{{ window }}
        {% endfor %}
    FROM paired_calls
    GROUP BY entry
),
entries AS (
    -- A row is an opener that is its unit's first call in any scope.
    SELECT
        histories.*, fallbacks > 0 AS fallback, unit, entered_at, variation, scopes & ~earlier_scopes AS scopes, partition,
        COLUMNS('^(segment_bits|attribute_\d+|id_\d+|unit_id|assigned_id)$')
    FROM openers
    JOIN histories USING (entry)
    WHERE openers.scopes & ~earlier_scopes > 0
),
aftermaths AS (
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
    * EXCLUDE (entry, earlier_scopes, variations_met)
    REPLACE (answered IS TRUE AS answered, variation_mismatch IS TRUE AS variation_mismatch)
    {% if query.unit %}
    , (SELECT count(DISTINCT assigned_id) FROM online_calls WHERE online_calls.unit = entries.unit) AS members
    {% endif %}
    {% if query.only %}
    , ARRAY(SELECT [since, until] FROM aftermaths) AS aftermaths
    {% endif %}
FROM entries
LEFT JOIN measurements USING (entry)
