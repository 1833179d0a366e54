{% set flag = flag_key | literal %}
{% set since = "make_timestamptz(" ~ events_since ~ ")" %}
{% set was_excluded = "list_has_any(flags, ['excluded_unit', 'assignment_unit_mismatch']) IS TRUE" %}
-- A row is an exposure that only a fact describes, with columns of `source.records`.
SELECT
    *, NULL::VARCHAR AS assignment_unit, NULL::VARCHAR[] AS segments, NULL::VARCHAR AS settings, false AS cancelled,
    NULL::VARCHAR AS event_id, NULL::VARCHAR AS user_request_id, NULL::INTEGER AS checksum
FROM (
    -- A fact stands in for its deleted events.
    SELECT
        unit_id, variation, window_start AS event_time, hash(window_start, variation, number) AS copy, partition,
        map_entries(attributes) AS attributes, model_route, prompt_version, retrieval_profile,
        number < fallbacks AS fallback_used, number < failures AS failed, {{ was_excluded }} AS was_excluded,
        NULL::VARCHAR AS event, NULL::VARCHAR AS trace_id
    FROM (SELECT *, unnest(range(exposures)) AS number FROM source.facts WHERE flag_key = {{ flag }} AND window_start < {{ since }})
    {% if has_old_events %}
    UNION ALL
    -- Formats 1 and 2 kept attributes and exclusions only in facts.
    SELECT
        unit_id, variation, event_time, copy, records.partition, map_entries(facts.attributes), records.model_route,
        records.prompt_version, records.retrieval_profile, fallback_used, failed, {{ was_excluded }}, event, trace_id
    FROM source.records
    JOIN source.facts USING (flag_key, unit_id, variation, window_start)
    WHERE flag_key = {{ flag }} AND kind = 'exposure' AND dated_at >= {{ since }} AND records.assignment_unit IS NULL
    {% endif %}
)
