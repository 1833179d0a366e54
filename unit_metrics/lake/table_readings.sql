{# What the rows of a warehouse table add to a metric. metrics.py defines `source` and `column`. #}

{# What a row adds to a metric, given the value of the metric's field; NaN if the row lacks the field. #}
{% macro reading(column, value) -%}
{% if column.metric.field is none %}
1::DOUBLE
{%- elif column.traits.counts_events %}
if({{ value }} IS NULL, 'NaN', 1::DOUBLE)
{%- else %}
coalesce({{ value }}, 'NaN')
{%- endif %}
{%- endmacro %}

{# A query in which a row is a row of a table, with a reading for each metric of the source. #}
{% macro table_readings(source) %}
SELECT
    unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time, hash('{{ source.name }}', row_number() OVER ()) AS copy,
    (hash(unit_id, event_time, value) >> 33)::INTEGER AS checksum
    {% for column in source.columns %}
    , {{ reading(column, "value") if column.metric.field else "value" }} AS {{ column.name }}
    {% endfor %}
FROM {{ source.table }}
{% endmacro %}
