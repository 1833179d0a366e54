-- A row is what entering.py and measuring.py give for a unit with one call and at most one outcome, read from its fact.
WITH calls AS (
    {% include "population/calls.sql" %}
)
SELECT
    scopes, failed, cancelled, COLUMNS('^({{ at_entry }})$'),
    time AS entered_at,
    1 AS calls,
    1 AS attempts,
    0 AS evaluations,
    0 AS retries,
    (is_cache_hit AND NOT failed)::INTEGER AS cache_hits,
    failed::INTEGER AS failures,
    failed::INTEGER AS unanswered,
    fell_back::INTEGER AS fallbacks,
    fell_back AS fallback,
    0 AS active_seconds,
    has_drifted AS route_drift,
    false AS crossover,
    false AS variation_mismatch,
    outcomes > 0 AS answered
    {% for route, window in routes_and_windows %}
    , (100 * (routes >> {{ route }} & 1))::UTINYINT AS ran_{{ route }}_{{ window }}
    {% endfor %}
    {% for window in windows %}
    , (NOT failed)::UTINYINT AS answers_{{ window }}
    , (NOT failed)::UTINYINT AS steps_{{ window }}
    {% endfor %}
    {% for column in columns %}
    , metrics[{{ column.metric.name | literal }}] AS {{ column.name }}
    , 0::FLOAT AS {{ column.name }}_lacking
    {% if column.may_report_calls %}
    , ({{ column.name }} IS NOT NULL)::UTINYINT AS {{ column.name }}_events
    {% endif %}
    {% if column.metric.per_call %}
    , ({{ column.name }} IS NOT NULL)::INTEGER AS {{ column.name }}_size
    , if({{ column.name }} IS NULL, NULL, [{{ column.name }}]) AS {{ column.name }}_calls
    {% endif %}
    {% endfor %}
FROM calls
WHERE scopes > 0
