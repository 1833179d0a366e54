{% import "lake/rule_readings.sql" as metrics %}
{% macro span(microseconds) %}INTERVAL ({{ microseconds // 1000 }}) MILLISECOND{% endmacro %}
{% set is_in_span = "event_time >= '" ~ time(question.since) ~ "' AND event_time < '" ~ time(question.until) ~ "'" %}
WITH exposures AS (
  SELECT {{ "nullif(source.value_of(attributes, " ~ metric.unit | literal ~ "), '') AS " if metric.unit }}unit_id, variation, event_time, attributes, assignment_unit,
    {{ is_excluded }} AS is_excluded,
    {{ is_offline }} AS is_offline
  FROM source.records
  WHERE flag_key = {{ contract.flag_key | literal }} AND kind = 'exposure'
{% for source in sources %}
), events_{{ loop.index }} AS (  -- events with and without a flag, deduplicated
  {{ metrics.readings(source, contract.flag_key, once_within=contract.window.maximum) | trim | indent(2) }}
), readings_{{ loop.index }} AS (  -- the events that count, with the preceding exposure
  SELECT events.* REPLACE (nullif(m0, 'NaN') AS m0), coalesce(named, exposures.variation) AS served
  FROM events_{{ loop.index }} AS events
  ASOF LEFT JOIN (SELECT * RENAME (event_time AS exposed_at) FROM exposures) AS exposures
    ON exposures.unit_id = events.unit_id AND exposed_at <= event_time + {{ span(EARLINESS) }}
  WHERE (isfinite(m0){{ " OR isnan(m0) AND m0_unreadable" if source.columns[0].unreadable_mark }}) AND event_time < '{{ time(question.known_until) }}'
  {% if question.units == "outcomes" %}
    AND if(event_time < exposed_at + {{ span(lookback) }},
      (is_offline OR NOT is_excluded) AND event_time < exposed_at + {{ span(metric.window_us) }}, named IS NOT NULL)
    {% if picks_first %}
  QUALIFY (event_time < lag(event_time) OVER (PARTITION BY events.unit_id, served ORDER BY event_time, checksum) + {{ span(pause) }}) IS NOT TRUE
    {% endif %}
  {% else %}
    AND is_offline IS NOT TRUE AND NOT {{ is_offline }}
    AND (named IS NULL OR (events.unit_id, named) IN (SELECT (unit_id, variation) FROM exposures WHERE NOT is_offline))
  {% endif %}
{% endfor %}
), entries AS (  -- each unit at its first event in the span
{% if question.units == "outcomes" %}
  SELECT served AS variation, unit_id, min(event_time) AS entered_at
  FROM readings_1
  WHERE {{ is_in_span }}
  GROUP BY ALL
{% elif question.units == "entries" %}
  SELECT variation, unit_id, event_time AS entered_at
  FROM exposures
  WHERE {{ is_in_span }} AND NOT is_excluded AND unit_id IS NOT NULL
    AND {{ is_tested }}
    {% if contract.unit %}
    AND (lower(regexp_replace(assignment_unit, '(_id|Id)$', '')) = {{ contract.unit | literal }}) IS NOT FALSE
    {% endif %}
  QUALIFY row_number() OVER (PARTITION BY unit_id ORDER BY event_time, variation) = 1
    {% if question.segment %}
    AND source.value_of(attributes, {{ question.segment[0] | literal }}) = {{ question.segment[1] | literal }}
    {% endif %}
{% else %}
  SELECT variation, unit_id, min(event_time) AS entered_at
  FROM (
    FROM exposures WHERE NOT is_excluded AND NOT is_offline
    {% if question.units == "ended windows" %}
    QUALIFY (event_time < lag(event_time) OVER (PARTITION BY unit_id ORDER BY event_time) + {{ span(pause) }}) IS NOT TRUE
    {% endif %}
  )
  WHERE {{ is_in_span }}
  GROUP BY ALL
{% endif %}
{% for column in sources | map(attribute="columns") | map("first") %}
{% set part = column.metric %}
{% set missing = "if(bool_or(m0_unreadable), NULL, %r)" % part.missing if column.unreadable_mark else part.missing %}
{% set value = column.counted if part.per_call else column.aggregate %}
), values_{{ loop.index }} AS (  -- a row is a {{ "call" if part.per_call else "unit" }}
  SELECT variation, entries.unit_id, {{ value if part.missing is none else "coalesce(%s, %s)" % (value, missing) }} AS value
  FROM entries
  LEFT JOIN readings_{{ loop.index }} AS readings ON readings.unit_id = entries.unit_id
  {% if question.units == "outcomes" %}
    AND served = variation AND event_time >= entered_at
  {% else %}
    AND event_time >= entered_at + {{ span(part.min_event_age) }}
  {% endif %}
  {% if question.units != "outcomes" or not part.per_call %}
    AND event_time < entered_at + {{ span(part.window_us) }}
  {% endif %}
  {{ "GROUP BY variation, entries.unit_id" if not part.per_call }}
{% endfor %}
), units AS (
{% if metric.kind == "ratio" %}
  SELECT values_1.*, values_2.value AS denominator
  FROM values_1 JOIN values_2 USING (unit_id)
  WHERE values_1.value IS NOT NULL AND denominator IS NOT NULL
{% elif metric.shares_unit_weight %}
  SELECT *, 1 / count(*) OVER (PARTITION BY variation, unit_id) AS weight
  FROM values_1 WHERE value IS NOT NULL
{% else %}
  FROM values_1 WHERE value IS NOT NULL
{% endif %}
)
