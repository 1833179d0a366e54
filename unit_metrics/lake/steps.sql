{# The SQL form of kernel/steps.py. #}
{% from "lake/grouping.sql" import call_id, distinct_events, duration, field, grouped, paired %}

{# A query of the units that may have a request with several attempts. Most services have none. #}
{% macro units_with_steps(flag_key) -%}
SELECT unit_id FROM source.records
  WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND coalesce(user_request_id, trace_id) IS NOT NULL
  GROUP BY unit_id, hash(coalesce(user_request_id, trace_id)) HAVING count(*) > 1
{%- endmacro %}

{# A query in which a row is a call outcome of a request with several attempts, with `request` and `delay`. #}
{% macro find_steps(flag_key, call_events) -%}
{% set is_of_flag = "flag_key = " ~ flag_key | literal %}
WITH units_with_steps AS (
  {{ units_with_steps(flag_key) }}
), {{ distinct_events(is_of_flag ~ " AND unit_id IN (FROM units_with_steps)") }}, attempts AS (  -- without flag evaluations
  SELECT unit_id, variation, time, event_id, user_request_id, trace_id, failed, cancelled, hash(unit_id, copy) AS attempt,
    (failed OR cancelled) IS NOT TRUE AS is_answered,
    coalesce(model_route, prompt_version, retrieval_profile, settings) IS NOT NULL AS names_route
  FROM events
  WHERE kind = 'exposure'
  QUALIFY names_route OR fallback_used OR NOT is_answered OR NOT bool_or(names_route) OVER (PARTITION BY unit_id, variation)
), outcomes AS (
  SELECT *, {{ call_id() }} AS call_id, {{ field("latencyMs") }} AS latency, time - {{ duration("latency") }} AS began
  FROM events
  WHERE kind = 'outcome' AND event IN {{ call_events | texts }}
), {{ paired() }}, {{ grouped("paired") }}, delays AS (  -- each attempt with the milliseconds since its request began
  SELECT attempt, request, (time - min(time) OVER same_request) / 1000 AS delay
  FROM grouped
  WINDOW same_request AS (PARTITION BY request)
  QUALIFY count(*) OVER same_request > 1
)
FROM paired JOIN delays USING (attempt)
{%- endmacro %}

{# A metric's reading of a step: the request's value on its last step, and NULL on its earlier steps. #}
{% macro combined(column) -%}
{% set reading = column.name %}
{% set of_request = "FILTER (isfinite(" ~ reading ~ ")) OVER (PARTITION BY request)" %}
CASE WHEN isfinite({{ reading }}) IS NOT TRUE THEN {{ reading }}
    WHEN 1 = count(*) FILTER (isfinite({{ reading }})) OVER (PARTITION BY request ORDER BY event_time DESC, checksum DESC ROWS UNBOUNDED PRECEDING) THEN
{% if column.metric.step_rule == "add" %}
    sum({{ reading }}) {{ of_request }}
{% elif column.metric.step_rule == "span" %}
    max(delay + {{ reading }}) {{ of_request }} {{ "- min(delay) " ~ of_request if column.metric.where }}
{% else %}
    {{ reading }}
{% endif %}
END
{%- endmacro %}
