-- A row counts calls whose events were deleted, from the facts that stand in for them. traffic.py has the columns.
SELECT
    epoch_us(window_start) // {{ slot }} AS slot, contract_version, variation, assignment_unit,
    model_route, prompt_version, retrieval_profile, NULL::VARCHAR AS settings, NULL::VARCHAR AS event,
    fallbacks > 0 AS fell_back, fallbacks + failures > 0 AS is_incident, false AS has_segments,
    sum(exposures)::BIGINT AS calls, epoch_us(min(window_start)) AS first, epoch_us(max(window_start)) AS last
FROM source.facts
WHERE flag_key = {{ flag_key | literal }} AND window_start < make_timestamptz({{ events_since }})
GROUP BY ALL
