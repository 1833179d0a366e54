{# Gives a metric one reading per request. The kernel finds the steps: see kernel_functions.py. #}

{# A query of the units that may have a request with several attempts. Most services have none. #}
{% macro units_with_steps(flag_key) -%}
SELECT unit_id FROM source.records
  WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND coalesce(user_request_id, trace_id) IS NOT NULL
  GROUP BY unit_id, hash(coalesce(user_request_id, trace_id)) HAVING count(*) > 1
{%- endmacro %}

{# A query in which a row is a call outcome of a request with several attempts, with `request` and `delay`. #}
{% macro find_steps(flag_key, call_events) -%}
WITH units_with_steps AS (
  {{ units_with_steps(flag_key) }}
), call_records AS MATERIALIZED (  -- their exposures and call outcomes
  FROM source.records
  WHERE flag_key = {{ flag_key | literal }} AND unit_id IN (FROM units_with_steps)
    AND (kind = 'exposure' OR kind = 'outcome' AND event IN {{ call_events | texts }})
), calls AS MATERIALIZED (  -- each of them once
  FROM source.corrected('call_records', flag_key, "values")
  QUALIFY 1 = row_number() OVER (PARTITION BY unit_id, copy ORDER BY {{ COPY_ORDER }})
), found AS (
  SELECT unnest(source.steps(calls), recursive := true) FROM calls
)
FROM calls JOIN found USING (unit_id, copy)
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
