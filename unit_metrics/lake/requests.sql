{# The SQL form of kernel/requests.py, for the queries of signals. It defines `requests`. #}
{% from "lake/grouping.sql" import call_id, distinct_events, duration, field, grouped, paired %}
{% macro preferred(has_field) %}preference = max(preference) FILTER ({{ has_field }}) OVER (){% endmacro %}
{% macro accepted(routes) %}[regexp_full_match(trim(model), {{ routes | map(attribute="model_pattern") | join("|") | literal }}) FOR model IN models]{% endmacro %}
WITH {{ distinct_events(events) }}, attempts AS (  -- without flag evaluations, which do not say what ran while other exposures do
  SELECT *, hash(unit_id, copy) AS attempt, (failed OR cancelled) IS NOT TRUE AS is_answered,
    coalesce(model_route, prompt_version, retrieval_profile, settings) IS NOT NULL AS names_route,
    if(is_answered AND fallback_used IS NOT TRUE, string_split(model_route || coalesce(',' || nullif(settings ->> 'stepModels', ''), ''), ','), NULL) AS models,
    CASE WHEN models IS NULL THEN NULL
    {% for name, route in contract.variations.items() if route.model_pattern %}
      WHEN variation = {{ name | literal }} THEN list_bool_and({{ accepted([route]) }})
    {% endfor %}
    END::BOOLEAN AS is_planned,
    contract_version = {{ contract.version | literal }} AND CASE WHEN is_planned THEN false
    {% for name, route in contract.variations.items() if route.model_pattern %}
      WHEN variation = {{ name | literal }} THEN list_bool_or({{ accepted(declared | rejectattr("model_pattern", "eq", route.model_pattern)) }})
    {% endfor %}
    END AS is_other_variation
  FROM events
  WHERE kind = 'exposure' AND NOT {{ is_excluded }}
  QUALIFY names_route OR NOT bool_or(names_route AND NOT fallback_used) OVER (PARTITION BY variation)
    OR bool_or(fallback_used OR NOT is_answered) OVER (PARTITION BY variation, event, names_route)
), outcomes AS (  -- the call outcomes, and others with a latency, cost or fault
  SELECT unit_id, variation, time, event_id, {{ call_id() }} AS call_id,
    CASE event {% for name, preference in preferences.items() %}WHEN {{ name | literal }} THEN {{ preference.value }} {% endfor %}ELSE 1 END AS preference,
    {{ field("latencyMs") }} AS latency, {{ field("estimatedCost") }} AS cost,
    {{ field("modelCalls") }} IS NOT DISTINCT FROM 0 AS is_cached,
    list_bool_or([entry.value <> 0 FOR entry IN "values" IF preference > 1 AND entry.key IN {{ faults | texts }}]) AS has_fault,
    time - {{ duration("latency") }} AS began
  FROM events
  WHERE kind = 'outcome' AND (preference = {{ preferences.values() | max | int }} OR coalesce(latency, cost, has_fault::DOUBLE) IS NOT NULL)
), {{ paired() }}, measured AS (  -- each field comes from the most preferred outcomes that have it
  SELECT attempt, time AS reported_at, is_cached,
    if({{ preferred("latency IS NOT NULL") }}, latency, NULL) AS latency,
    if({{ preferred("cost IS NOT NULL") }}, cost, NULL) AS cost,
    if({{ preferred("has_fault IS NOT NULL") }}, has_fault IS TRUE, NULL) AS has_fault
  FROM paired WHERE attempt IS NOT NULL
), {{ grouped("measured") }}, steps AS (  -- each attempt with each of its outcomes
  SELECT *, (time - min(time) OVER same_request) / 1000 + latency AS waited,
    step = max(step) OVER same_request OR time + latency * 1000 > max(time) OVER same_request AS tells_ending,
    fallback_used OR NOT is_planned AND (is_other_variation OR time >= min(time) FILTER (is_planned) OVER (PARTITION BY variation)) AS fell_back
  FROM grouped LEFT JOIN measured USING (attempt)
  WINDOW same_request AS (PARTITION BY request)
), requests AS (
  SELECT variation, unit_id, max(event_time) AS event_time, bool_or(fell_back) IS TRUE AS fallback,
    arg_max(failed IS TRUE, step) AS failed, arg_max(cancelled IS TRUE, step) AS cancelled,
    arg_max(has_fault, (reported_at, NOT has_fault)) FILTER (tells_ending) IS TRUE AS has_fault,
    max(waited) FILTER (tells_ending) AS latency, sum(cost) AS cost,
    bool_and(is_cached) FILTER (is_cached OR cost IS NOT NULL) IS TRUE AS is_cached
  FROM steps
  GROUP BY variation, unit_id, request
)
