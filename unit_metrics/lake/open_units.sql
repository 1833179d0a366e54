{# The query of fact windows that have no fact, given the relation that has their exposures. #}
{% macro open_units(events, per_experiment=false) %}
-- A row is a unit of a flag with an open fact window. It describes the earliest such window, in the columns of a fact.
-- The marks have the same meaning as in facts. variation_mismatch is only set when the window closes.
WITH models AS (
    -- A row is a distinct model name with its settings. Checking every exposure is slow: DuckDB compiles the pattern per row.
    SELECT
        reported.*,
        list_bool_or([
            NOT regexp_full_match(trim(model), routes.model_pattern)
            FOR model IN list_prepend(reported.model_route, string_split(reported.settings ->> 'stepModels', ','))
            IF trim(model) <> ''
        ]) OR NOT json_contains(json_merge_patch(routes.settings, reported.settings), routes.settings) AS is_other
    FROM (SELECT DISTINCT contract_version, variation, model_route, settings FROM {{ events }} WHERE kind = 'exposure') AS reported
    JOIN source.routes USING (contract_version, variation)
),
judged AS (
    -- A row is an exposure whose window is open, with its marks.
    SELECT
        exposed.*,
        rules.experiment_key,
        NOT exposed.fallback_used AND exposed.failed IS NOT TRUE AND exposed.cancelled IS NOT TRUE AND (
            coalesce(models.is_other, false)
            OR exposed.prompt_version <> routes.prompt_version
            OR exposed.retrieval_profile <> routes.retrieval_profile
        ) AS has_drifted,
        exposed.assignment_unit <> rules.unit
        AND lower(regexp_replace(exposed.assignment_unit, '(_id|Id)$', '')) <> rules.unit AS is_other_unit,
        len(exposed.segments) > 0 AND (
            list_has_any(exposed.segments, rules.excluded_segments)
            OR NOT list_contains(exposed.segments, rules.eligible_segment)
        ) OR len([
            excluded FOR excluded IN rules.excluded_values
            IF source.value_of(exposed.attributes, excluded.attribute) IS NOT DISTINCT FROM excluded.value
        ]) > 0 AS is_excluded
    FROM {{ events }} AS exposed
    LEFT JOIN source.contracts AS rules USING (contract_version)
    LEFT JOIN source.routes USING (contract_version, variation)
    LEFT JOIN models
        ON models.contract_version = exposed.contract_version AND models.variation = exposed.variation
        AND models.model_route IS NOT DISTINCT FROM exposed.model_route AND models.settings IS NOT DISTINCT FROM exposed.settings
    WHERE exposed.kind = 'exposure'
),
begun AS (
    -- A row is a unit.
    SELECT
        flag_key,
        unit_id,
        arg_min(variation, event_time) AS variation,
        min(event_time) AS window_start,
        arg_min(contract_version, event_time) AS contract_version,
        arg_min(attributes, event_time) AS attributes,
        any_value(partition) AS partition,
        count(*) AS exposures,
        count(*) FILTER (fallback_used) AS fallbacks,
        count(*) FILTER (failed) AS failures,
        bool_or(has_drifted) AS has_drifted,
        min(variation) <> max(variation) AS crosses,
        bool_or(is_other_unit) AS is_other_unit,
        bool_or(is_excluded) AS is_excluded
    FROM judged
    GROUP BY flag_key, unit_id {{ ", experiment_key" if per_experiment }}
)
SELECT
    begun.flag_key,
    begun.unit_id,
    begun.variation,
    states.state,
    begun.window_start,
    begun.exposures,
    begun.fallbacks,
    begun.failures,
    list_where(
        [
            'fallback_contaminated', 'route_drift', 'crossover', 'assignment_unit_mismatch', 'excluded_unit', 'wrong_state'
        ],
        [
            begun.fallbacks > 0,
            coalesce(begun.has_drifted, false),
            begun.crosses,
            coalesce(begun.is_other_unit, false),
            coalesce(begun.is_excluded, false),
            coalesce(states.is_wrong, false)
        ]
    ) AS flags,
    begun.attributes,
    begun.contract_version,
    begun.partition,
    manifests.watermark
FROM begun
LEFT JOIN source.states
    ON states.contract_version = begun.contract_version
    AND states.variation = begun.variation
    AND begun.window_start >= states.since
    AND begun.window_start < states.until
LEFT JOIN manifests USING (partition)
{% endmacro %}
{{ open_units("source.open_events") }}
