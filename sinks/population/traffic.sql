{% import "query/metrics.sql" as metrics %}
-- A row is what one variation ran in a time slot, under one version of the flag file.
WITH calls AS (
    SELECT
        contract_version, variation, assignment_unit, model_route, prompt_version, retrieval_profile,
        fallback_used OR failed IS TRUE OR cancelled IS TRUE AS is_incident, epoch_us(event_time) AS time, 1 AS calls
    FROM source.records
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND dated_at >= {{ metrics.events_since(flag_key) }}
    UNION ALL
    -- A fact stands in for its deleted events.
    SELECT
        contract_version, variation, assignment_unit, model_route, prompt_version, retrieval_profile,
        fallbacks + failures > 0, epoch_us(window_start), exposures
    FROM source.facts
    WHERE flag_key = {{ flag_key | literal }} AND window_start < {{ metrics.events_since(flag_key) }}
)
SELECT
    time // {{ slot }} AS slot, contract_version, variation, assignment_unit, model_route, prompt_version, retrieval_profile,
    is_incident, sum(calls)::BIGINT AS calls, min(time) AS first, max(time) AS last
FROM calls
GROUP BY ALL
ORDER BY ALL
