{# Gives a metric one reading per request. The kernel finds the steps: see kernel_functions.py. #}

{# A query in which a row is a call outcome of a request with several attempts or a bill, with the columns of `Steps`. #}
{% macro find_steps(flag_key, call_events, bill_rule) -%}
WITH bills AS MATERIALIZED (
  FROM source.bills WHERE event IN {{ call_events | texts }}
), units_with_steps AS (  -- most services have none
  SELECT unit_id FROM source.records
  WHERE flag_key = {{ flag_key | literal }} AND coalesce(user_request_id, trace_id) IS NOT NULL
    AND (kind = 'exposure' OR kind = 'outcome' AND event IN {{ call_events | texts }})
  GROUP BY unit_id, kind, hash(coalesce(user_request_id, trace_id)) HAVING count(*) > 1
  UNION SELECT unit_id FROM bills
), call_records AS MATERIALIZED (  -- their exposures and call outcomes
  FROM source.records
  WHERE flag_key = {{ flag_key | literal }} AND unit_id IN (FROM units_with_steps)
    AND (kind = 'exposure' OR kind = 'outcome' AND event IN {{ call_events | texts }})
), calls AS MATERIALIZED (  -- each of them once
  FROM source.corrected('call_records', flag_key, "values")
  QUALIFY 1 = row_number() OVER (PARTITION BY unit_id, copy ORDER BY {{ COPY_ORDER }})
  UNION ALL BY NAME FROM bills
), found AS (
  SELECT unnest(source.steps(calls, {{ bill_rule | literal }}), recursive := true) FROM calls
)
FROM calls JOIN found USING (unit_id, copy)
{%- endmacro %}

{# A metric's reading of a step; NULL for a bill that repeats a value. #}
{% macro without_repeats(column) -%}
{% set has_value = "isfinite(" ~ column.name ~ ")" %}
{% set group = "call" if column.metric.reads_usage else "request" %}
{% set is_settled = has_value ~ (" AND " ~ column.name ~ " <> 0" if column.metric.reads_usage else "") %}
if(is_bill AND {{ has_value }} AND bool_or({{ is_settled }} AND NOT is_bill) OVER (PARTITION BY {{ group }}), NULL, {{ column.name }})
{%- endmacro %}

{# A metric's reading of a step: the request's value on its last step, and NULL on its earlier steps. #}
{% macro combined(column) -%}
{% set reading = column.name %}
{% set of_request = "FILTER (isfinite(" ~ reading ~ ")) OVER (PARTITION BY request)" %}
{% set first_bill = "if(is_bill, event_time, NULL), if(is_bill, checksum, NULL)," if column.metric.reads_usage else "" %}
CASE WHEN isfinite({{ reading }}) IS NOT TRUE THEN {{ reading }}
    WHEN 1 = count(*) FILTER (isfinite({{ reading }})) OVER (PARTITION BY request ORDER BY is_bill, {{ first_bill }} event_time DESC, checksum DESC ROWS UNBOUNDED PRECEDING) THEN
{% if column.metric.step_rule == "add" %}
    sum({{ reading }}) {{ of_request }}
{% elif column.metric.step_rule == "span" %}
    max(delay + {{ reading }}) {{ of_request }} {{ "- min(delay) " ~ of_request if column.metric.where }}
{% else %}
    {{ reading }}
{% endif %}
END
{%- endmacro %}
