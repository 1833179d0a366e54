{% import "population/codes.sql" as codes %}
-- A row is what one variation ran in a time slot, under one version of the flag file.
WITH calls AS (
    SELECT
        contract_version, variation, assignment_unit, model_route, prompt_version, retrieval_profile,
        {{ codes.settings_among(settings) }} AS settings, event, fallback_used IS TRUE AS fell_back,
        if(fallback_used OR failed OR cancelled, true, false) AS is_incident, segments IS NOT NULL AS has_segments,
        epoch_us(event_time) AS time, 1 AS calls
    FROM source.records
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND dated_at >= make_timestamptz({{ events_since }})
    {% if events_since %}
    UNION ALL
    -- A fact stands in for its deleted events.
    SELECT
        contract_version, variation, assignment_unit, model_route, prompt_version, retrieval_profile,
        NULL, NULL, fallbacks > 0, fallbacks + failures > 0, false, epoch_us(window_start), exposures
    FROM source.facts
    WHERE flag_key = {{ flag_key | literal }} AND window_start < make_timestamptz({{ events_since }})
    {% endif %}
)
SELECT
    time // {{ slot }} AS slot, * EXCLUDE (has_segments, time, calls),
    sum(calls)::BIGINT AS calls, min(time) AS first, max(time) AS last, bool_or(has_segments) AS has_segments
FROM calls
GROUP BY ALL
