{% import "population/codes.sql" as codes %}
{% set since = "make_timestamptz(" ~ events_since ~ ")" %}
{% set fact_is_excluded = "(list_has_any(flags, ['excluded_unit', 'assignment_unit_mismatch']) OR " ~ fact_has_excluded_value ~ ") IS TRUE" %}
-- A row is a call, as the current flag file interprets it. Texts become numbers here, so that the rows are small.
WITH exposures AS NOT MATERIALIZED (
    -- A row is an exposure, and whether the flag file excludes it.
    SELECT
        unit_id, variation, event_time, copy, partition, attributes, segments, model_route, prompt_version,
        retrieval_profile, fallback_used, failed, cancelled,
        (
            {{ is_excluded }}
            {% for name in other_units %} OR assignment_unit = {{ name | literal }}{% endfor %}
        ) IS TRUE AS is_excluded,
        event, trace_id, {{ codes.settings_among(settings) }} AS settings
    FROM source.records
    WHERE flag_key = {{ contract.flag_key | literal }} AND kind = 'exposure' AND dated_at >= {{ since }}
        {{ "AND assignment_unit IS NOT NULL" if has_old_events }}
    {% if has_old_events %}
    UNION ALL
    -- Formats 1 and 2 kept attributes and exclusions only in facts.
    SELECT
        unit_id, variation, event_time, copy, records.partition, map_entries(facts.attributes), NULL, records.model_route,
        records.prompt_version, records.retrieval_profile, fallback_used, failed, false, {{ fact_is_excluded }}, event, trace_id, NULL
    FROM source.records
    JOIN source.facts USING (flag_key, unit_id, variation, window_start)
    WHERE flag_key = {{ contract.flag_key | literal }} AND kind = 'exposure' AND dated_at >= {{ since }}
        AND records.assignment_unit IS NULL
    {% endif %}
    {% if events_since %}
    UNION ALL
    -- A fact stands in for its deleted events.
    SELECT
        unit_id, variation, window_start, hash(window_start, variation, number), partition, map_entries(attributes), NULL,
        model_route, prompt_version, retrieval_profile, number < fallbacks, number < failures, false, {{ fact_is_excluded }},
        NULL, NULL, NULL
    FROM (
        SELECT *, unnest(range(exposures)) AS number
        FROM source.facts
        WHERE flag_key = {{ contract.flag_key | literal }} AND window_start < {{ since }}
    )
    {% endif %}
),
owned AS (
    -- A row is an exposure with the ID of the unit that is compared.
    SELECT
        *,
        epoch_us(event_time) AS time,
        hash(variation, model_route, prompt_version, retrieval_profile, settings) AS report,
        {% if query.unit %}
        -- The attribute may be missing until a later exposure, as when a customer logs in.
        coalesce(
            source.value_of(attributes, {{ query.unit | literal }}),
            arg_min(source.value_of(attributes, {{ query.unit | literal }}), event_time) OVER (PARTITION BY unit_id)
        ) AS owner
        {% else %}
        unit_id AS owner
        {% endif %}
    FROM exposures
    {% if query.unit and slice.divisor > 1 %}
    -- Keeps the window function from sorting the exposures of all slices.
    WHERE unit_id IN (
        SELECT unit_id FROM exposures WHERE {{ codes.is_in_slice("source.value_of(attributes, " ~ query.unit | literal ~ ")", slice) }}
    )
    {% endif %}
)
SELECT
    hash(owner) AS unit,
    time,
    hash(unit, copy) AS copy,
    variation_number AS variation,
    CASE WHEN is_excluded THEN 0 {% for until, bits in query.scope_bits %}WHEN time < {{ until }} THEN {{ bits }} {% endfor %}ELSE 0 END::UTINYINT AS scopes,
    {{ codes.is_during(offline) }} AS is_offline,
    {{ "list_contains(evaluation_names, event) IS TRUE" if has_evaluations else "false" }} AS is_evaluation,
    if(trace_id IS NULL OR is_evaluation, 0, hash(owned.unit_id, trace_id)) AS trace,
    is_cache_hit,
    fallback_used IS TRUE AS fell_back,
    failed IS TRUE AS failed,
    cancelled IS TRUE AS cancelled,
    if(fallback_used OR failed OR cancelled, false, has_drifted) AS has_drifted,
    CASE WHEN failed OR cancelled THEN tried ELSE answered END & if(fallback_used, after_fallback, -1) AS routes,
    partition,
    {{ codes.bits_of_names("segments", query.segments) }} AS segment_bits
    {% for name in query.attributes %}
    , source.value_of(attributes, {{ name | literal }}) AS attribute_{{ loop.index0 }}
    {% endfor %}
    {% for name in query.ids %}
    , if(source.value_of(attributes, {{ name | literal }}) IS NULL, 0, hash(source.value_of(attributes, {{ name | literal }}))) AS id_{{ loop.index0 }}
    {% endfor %}
    {% if query.with_ids or query.unit %}
    , owner AS unit_id, unit_id AS assigned_id
    {% endif %}
FROM owned
JOIN reported_routes USING (report)
WHERE owner {{ "= " ~ query.only | literal if query.only else "IS NOT NULL" }} AND {{ codes.is_in_slice("owner", slice) }}
