{# Macros that compute metrics, for the views units_… and for readouts. metrics.py defines `source` and `column`. #}

{# The time before which a flag's events were deleted because of their age. Its facts may be kept for longer. #}
{% macro events_since(flag_key) -%}
(SELECT coalesce(max(greatest(events_since, facts_since)), '-infinity') FROM retention WHERE flag_key = {{ flag_key | literal }})
{%- endmacro %}

{% macro is_read(column) -%}
(kind = '{{ column.metric.reads }}' AND {{ "guardrail" if column.metric.reads == "guardrail" else "event" }} = {{ column.metric.event | literal }})
{%- endmacro %}

{% macro is_carried(column) -%}
{% if column.carriers is none %}
true
{%- else %}
contract_version IN ({{ column.carriers | map("literal") | join(", ") or "''" }})
{%- endif %}
{%- endmacro %}

{# The value that a fact holds, if it was computed as the metric is defined today. #}
{% macro fact_value(column) -%}
CASE WHEN {{ is_carried(column) }} THEN metrics[{{ column.metric.name | literal }}] END
{%- endmacro %}

{# Whether the events of a fact could give another value than it holds. #}
{% macro is_stale(source) -%}
(false
{% for column in source.columns %}
    {% if column.metric.reads == "guardrail" %}
    OR guardrails > 0
    {% else %}
    OR NOT {{ is_carried(column) }}
    {% endif %}
{% endfor %}
)
{%- endmacro %}

{# A query for the events without a flag that the metrics of a source read. #}
{% macro flagless_events(source) -%}
FROM unit_events WHERE false {% for column in source.columns if column.is_by_unit %} OR {{ is_read(column) }}{% endfor %}
{%- endmacro %}

{% macro reading(column, value) -%}
{% if column.metric.field is none %}
1.0
{%- elif column.metric.aggregate == "count" %}
CASE WHEN {{ value }} IS NOT NULL THEN 1.0 END
{%- else %}
{{ value }}
{%- endif %}
{%- endmacro %}

{#
Defines the relation source.name, in which a row is an entry that has any reading, with the metrics of the source.

`entries` has unit_id, entered_at and the columns `key`. `is_exposed` says whether the entry's unit was exposed to the
variation `named`; outcomes of other variations do not count. Neither do rows whose event_time `is_left_out`. Events
before `since` were deleted. With `lists`, a metric with `aggregate: each` is the list of its readings.
`records` has at least the events of the entries.
#}
{% macro measure(source, entries, key, flag_key, since, is_exposed="true", is_left_out="false", lists=false, records="source.records") %}
{{ source.name }}_rows AS (
    -- A row is an event or a row of a table, with its value for each metric that reads it.
    {% if source.table %}
    SELECT unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time
        {% for column in source.columns %}
        , {{ reading(column, "value") }}::DOUBLE AS {{ column.name }}
        {% endfor %}
    FROM {{ source.table }}
    {% else %}
    SELECT
        unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time, {{ UNIT_EVENT_KEY }} AS copy,
        (generation::BIGINT << 48) + "offset" AS arrival
        {% for column in source.columns %}
        , CASE WHEN {{ is_read(column) }} THEN {{ reading(column, '"values"[' ~ (column.metric.field or "") | literal ~ "]") }} END::DOUBLE AS {{ column.name }}
        {% endfor %}
    {{ flagless_events(source) }}
    {% endif %}
    {% if not source.table and not source.unit %}
    UNION ALL
    SELECT unit_id, variation, kind = 'outcome', event_time, copy, epoch_us(event_time) * 16 + coalesce(checksum & 15, 0)
        {% for column in source.columns %}
        , CASE WHEN {{ is_read(column) }} THEN {{ reading(column, 'source.value_of("values", ' ~ (column.metric.field or "") | literal ~ ")") }} END
        {% endfor %}
    FROM {{ records }}
    WHERE flag_key = {{ flag_key | literal }} AND kind <> 'exposure' AND dated_at >= {{ since }}
    UNION ALL
    -- A fact stands in for its deleted events.
    SELECT unit_id, variation, outcomes > 0, window_start, hash(variation, window_start), 0
        {% for column in source.columns %}
        , {{ fact_value(column) }}
        {% endfor %}
    FROM source.facts
    WHERE flag_key = {{ flag_key | literal }} AND window_start < {{ since }}
    {% endif %}
),
{{ source.name }}_matches AS (
    -- A row is one of these in the window of an entry.
    SELECT
        {{ key }}, event_time, is_outcome, {% if not source.table %}copy, arrival,{% endif %}
        epoch_us(event_time) - epoch_us(entered_at) AS age,
        named IS NOT NULL AND NOT ({{ is_exposed }}) AS is_mismatched
        {% for column in source.columns %}
        , CASE WHEN NOT is_mismatched AND age < {{ column.metric.window_us }} THEN {{ source.name }}_rows.{{ column.name }} END AS {{ column.name }}
        {% endfor %}
    FROM {{ source.name }}_rows
    JOIN {{ entries }} USING (unit_id)
    WHERE age >= -{{ EARLINESS }} AND age < {{ source.longest_window }} AND NOT ({{ is_left_out }})
),
{{ source.name }}_readings AS (
    {% if source.table %}
    FROM {{ source.name }}_matches
    {% else %}
    -- Of the copies of an event, the first counts.
    SELECT {{ key }}
        {% for name in ["event_time", "is_outcome", "is_mismatched"] + source.columns | map(attribute="name") | list %}
        , arg_min_null({{ name }}, arrival) AS {{ name }}
        {% endfor %}
    FROM {{ source.name }}_matches
    GROUP BY {{ key }}, copy
    {% endif %}
),
{{ source.name }} AS (
    SELECT
        {{ key }}, bool_or(is_outcome) AS has_outcome, bool_or(is_mismatched) AS has_mismatch
        {% for column in source.columns %}
        {% if lists and column.metric.per_call %}
        , list({{ column.counted }}) FILTER ({{ column.name }} IS NOT NULL) AS {{ column.name }}
        {% else %}
        , {{ column.aggregate }} AS {{ column.name }}
        {% endif %}
        {% endfor %}
    FROM {{ source.name }}_readings
    GROUP BY {{ key }}
)
{% endmacro %}
