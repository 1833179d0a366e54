{% from "query/metrics.sql" import in_window %}
-- A row is an entry: a unit at its first call in one or more scopes, with what happened in its metric windows.
-- `calls` (calls.sql) and `readings` (readings.sql) have all events of some units, each event once. Times are in µs.
-- `call` numbers the calls, and an entry has the number of its first one.
WITH online_calls AS (
    -- A row is a call outside an outage. `place` orders the calls: by time, and those of one time by variation.
    SELECT *, time::HUGEINT << 64 | (variation::UBIGINT << 48 | copy >> 16) AS place
    FROM calls
    WHERE NOT is_offline
),
first_calls AS (
    -- A row is the first call of a unit in a variation and a combination of scopes.
    SELECT unit, variation, scopes, min(time) AS time, min(place) AS place, arg_min(call, place) AS call
    FROM online_calls
    GROUP BY ALL
),
pasts AS (
    -- A row is one of these, with the scopes that its unit was in before, and the variations that it has met by the end
    -- of the longest metric window.
    SELECT
        first_calls.*,
        bit_or(if(others.place < first_calls.place, others.scopes, 0::UTINYINT)) AS earlier_scopes,
        bit_or(1::BIGINT << others.variation % 63) AS variations_met
    FROM first_calls
    JOIN first_calls AS others ON others.unit = first_calls.unit AND others.time < first_calls.time + {{ windows | max }}
    GROUP BY ALL
),
entries AS (
    -- A row is a call that is its unit's first in any scope.
    SELECT call AS entry, unit, time AS entered_at, variation, scopes & ~earlier_scopes AS scopes, variations_met
    FROM pasts
    WHERE pasts.scopes & ~earlier_scopes > 0
),
paired_calls AS (
    -- A row is a call outside an outage, within the longest metric window of an entry.
    SELECT calls.*, entry, calls.variation <> entries.variation AS has_crossed, time - entered_at AS age
    FROM calls
    JOIN entries USING (unit)
    WHERE NOT is_offline AND age >= 0 AND age < {{ windows | max }}
),
histories AS (
    -- A row is an entry, with what became of these calls.
    SELECT
        entry,
        count(*)::INTEGER AS calls,
        sum((failed OR cancelled)::INTEGER)::INTEGER AS unanswered,
        sum(fell_back::INTEGER)::INTEGER AS fallbacks,
        fallbacks > 0 AS fallback,
        (max(age) // 1000000)::INTEGER AS active_seconds,
        bool_or(failed) AS failed,
        bool_or(cancelled) AS cancelled,
        bool_or(has_drifted) AS route_drift,
        bool_or(has_crossed) AS crossover
        {% for route, window in routes_and_windows %}
        , avg(if(age < {{ window }}, 100 * (routes >> {{ route }} & 1), NULL)::FLOAT)::UTINYINT AS ran_{{ route }}_{{ window }}
        {% endfor %}
        {% for window in windows %}
        , least(count_if(age < {{ window }} AND NOT (failed OR cancelled)), {{ MOST_COUNTED }})::UTINYINT AS answers_{{ window }}
        {% endfor %}
    FROM paired_calls
    GROUP BY entry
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
    * EXCLUDE (variations_met)
    REPLACE (
        answered IS TRUE AS answered, variation_mismatch IS TRUE AS variation_mismatch
        {% for column in columns if column.may_report_calls %}
        , coalesce({{ column.name }}_events, 0) AS {{ column.name }}_events
        {% endfor %}
    )
    {% if query.unit %}
    , (SELECT count(DISTINCT assigned_id) FROM online_calls WHERE online_calls.unit = entries.unit) AS members
    {% endif %}
    {% if query.only %}
    , ARRAY(SELECT [since, until] FROM aftermaths) AS aftermaths
    {% endif %}
FROM measurements
RIGHT JOIN (histories JOIN entries USING (entry)) USING (entry)
