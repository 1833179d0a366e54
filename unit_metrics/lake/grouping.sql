{# The SQL form of kernel/grouping.py. Each macro continues a WITH clause, as requests.sql and steps.sql show. #}
{% macro field(name) %}source.value_of("values", '{{ name }}'){% endmacro %}
{% macro duration(latency) %}least(greatest({{ latency }}, 0) * 1000, {{ MAX_DURATION }})::BIGINT{% endmacro %}

{# The ID of the attempt that an outcome names. #}
{% macro call_id() %}regexp_replace(replace(event_id, '#' || event, ''), '\.call$', ''){% endmacro %}

{# Defines `events` from the records that meet a condition. #}
{% macro distinct_events(condition) -%}
events AS (  -- without duplicates
  SELECT *, epoch_us(event_time) AS time
  FROM source.records
  WHERE {{ condition }}
  QUALIFY 1 = row_number() OVER (PARTITION BY unit_id, copy ORDER BY {{ field("evidence.version") }} DESC NULLS LAST, event_time)
)
{%- endmacro %}

{# Defines `paired` from `attempts`, and from `outcomes` with the columns `call_id` and `began`. #}
{% macro paired() -%}
paired AS (  -- each outcome with its attempt: by ID, or else the nearest
  SELECT outcomes.*, CASE
      WHEN named.attempt IS NOT NULL OR outcomes.event_id LIKE '%.call' THEN named.attempt
      WHEN later.time <= outcomes.time + {{ EARLINESS }}
        AND (began - earlier.time <= later.time - began AND earlier.time >= outcomes.time - {{ MAX_DURATION }}) IS NOT TRUE THEN later.attempt
      WHEN earlier.time >= outcomes.time - {{ MAX_DURATION }} THEN earlier.attempt
    END AS attempt
  FROM outcomes
  LEFT JOIN attempts AS named ON named.unit_id = outcomes.unit_id AND named.variation = outcomes.variation AND named.event_id = call_id
  ASOF LEFT JOIN attempts AS earlier ON earlier.unit_id = outcomes.unit_id AND earlier.variation = outcomes.variation AND earlier.time <= began
  ASOF LEFT JOIN attempts AS later ON later.unit_id = outcomes.unit_id AND later.variation = outcomes.variation AND later.time > began
)
{%- endmacro %}

{# Defines `grouped` from `attempts`, and from a relation with each outcome's `attempt` and `latency`. #}
{% macro grouped(latencies) -%}
paused AS (  -- each attempt with the pause until the next attempt of its request ID, or else of its trace
  SELECT *, hash(unit_id, variation, coalesce('id ' || user_request_id, 'trace ' || trace_id, attempt::VARCHAR)) AS request_key,
    row_number() OVER same_key AS step, lead(time) OVER same_key - max(time + {{ duration("longest") }}) OVER same_key AS pause
  FROM attempts LEFT JOIN (SELECT attempt, max(latency) AS longest FROM {{ latencies }} GROUP BY attempt) USING (attempt)
  WINDOW same_key AS (PARTITION BY request_key ORDER BY time, failed IS NOT TRUE, cancelled IS NOT TRUE, attempt)
), grouped AS (  -- if an answer without a request ID is followed by a pause, every pause in its trace begins a new request
  SELECT *, user_request_id IS NULL AND is_answered AND pause > if(longest IS NULL, {{ MAX_UNMEASURED_PAUSE }}, {{ MAX_PAUSE }}) AS ends_turn,
    hash(request_key, if(bool_or(ends_turn) OVER (PARTITION BY request_key),
      count(*) FILTER (pause > {{ MAX_PAUSE }}) OVER (PARTITION BY request_key ORDER BY step DESC), 0)) AS request
  FROM paused
)
{%- endmacro %}
