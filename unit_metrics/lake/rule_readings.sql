{#
The readings of a metric in SQL, only for the query that a signal prints, which people run without this code. All other
readers use kernel/event_readings.py, and `make lint` checks that. metrics.py defines `source` and `column`.
#}
{% from "lake/steps.sql" import combined, find_steps, without_repeats %}
{% from "lake/table_readings.sql" import reading, table_readings %}

{# Whether a metric reads an event. #}
{% macro is_read(column) -%}
(kind = '{{ column.metric.reads }}' AND {{ "guardrail" if column.metric.reads == "guardrail" else "event" }} IN {{ column.metric.events | texts }})
{%- endmacro %}

{# Whether an event counts for a metric of a flag, given its `request_code`. kernel/outside_events.py has the rule. #}
{% macro counts_for_flag(column, flag_key) -%}
{% if column.metric.about == "unit" %}
true
{%- else %}
({{ "request_code IS NULL" if column.checks_requests else "request_code LIKE 'unassigned %' IS NOT TRUE" }}
{%- if not column.metric.unit %} OR (unit_id, request_code) IN (
    SELECT (unit_id, unnest(list_filter(
        ['request ' || user_request_id, 'unassigned ' || user_request_id, 'trace ' || trace_id], lambda code: code IS NOT NULL
    )))
    FROM source.records WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure'
)
{%- endif %})
{%- endif %}
{%- endmacro %}

{#
What an event adds to a metric; NULL if the metric does not read the event. An event that fails the metric's conditions
adds 0 to a count, since it shows that its source is delivering. An event that lacks a condition's field is unknown: NaN.
#}
{% macro event_reading(column, has_maps) -%}
{% set value = reading(column, column.field(has_maps=has_maps)) %}
CASE WHEN {{ is_read(column) }} THEN
{% if column.metric.where %}
    CASE {{ column.meets(has_maps=has_maps) }}
        WHEN true THEN {{ value }}
        WHEN false THEN {{ "NULL" if column.traits.reads_values else 0 }}
        ELSE 'NaN'::DOUBLE
    END
{% else %}
    {{ value }}
{% endif %}
END
{%- endmacro %}

{# The columns of `readings`, for an event with a flag. #}
{% macro record_columns(column) -%}
unit_id, variation, kind = 'outcome', event_time, copy, coalesce(checksum, (copy >> 33)::INTEGER) AS checksum
    , {{ event_reading(column, has_maps=false) }} AS {{ column.name }}
    {% if column.unreadable_mark %}
    , {{ is_read(column) }} AND {{ column.is_unreadable(has_maps=false) }}
    {% endif %}
{%- endmacro %}

{#
A query in which a row is an event, or a row of a table, with its reading for the only metric of the source.

`named` is the variation that the event names, if any. Corrections are applied, and of the copies that are less than
`once_within` µs apart, only one counts. `checksum` orders events of the same time.
#}
{% macro readings(source, flag_key, once_within) %}
{% if source.table %}
{{ table_readings(source) }}
{% else %}
{% set column = source.columns[0] %}
WITH flag_records AS NOT MATERIALIZED (FROM source.records WHERE flag_key = {{ flag_key | literal }} AND kind <> 'exposure')
{% set has_steps = source.step_events and not source.unit %}
{% if has_steps %}
, steps AS MATERIALIZED (  -- the call outcomes of requests with several attempts or a bill
{{ find_steps(flag_key, source.step_events, source.bill_rule) }}
)
{% endif %}
SELECT
    unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time, copy,
    coalesce(checksum, (hash(unit_id, copy) >> 33)::INTEGER) AS checksum
    , if({{ counts_for_flag(column, flag_key) }}, {{ event_reading(column, has_maps=true) }}, NULL) AS {{ column.name }}
    {% if column.unreadable_mark %}
    , {{ is_read(column) }} AND {{ column.is_unreadable(has_maps=true) }} AS {{ column.name }}_unreadable
    {% endif %}
FROM {{ corrected("source.unit_records", 'NULL, map_entries("values"), request := source.request_code(attributes, user_request_id, trace_id)', once_within) }}
{{ "ANTI JOIN (SELECT unit_id, xor(copy, 1::UBIGINT) AS copy FROM steps) USING (unit_id, copy)" if has_steps }}
WHERE {{ is_read(column) }}
{{ keep_first_copy(UNIT_EVENT_ORDER, once_within) }}
{% if not source.unit %}
UNION ALL
SELECT {{ record_columns(column) }}
FROM {{ corrected("flag_records", 'flag_key, "values"', once_within) }} {{ "ANTI JOIN steps USING (unit_id, copy)" if has_steps }}
{{ keep_first_copy(COPY_ORDER, once_within) }}
{% endif %}
{% if has_steps %}
UNION ALL
SELECT * EXCLUDE (request, delay, is_bill, call) REPLACE (
    {{ combined(column) if column.metric.step_rule else column.name }} AS {{ column.name }}
)
FROM (
    SELECT * REPLACE (
        {{ without_repeats(column) }} AS {{ column.name }}
    )
    FROM (
        SELECT {{ record_columns(column) }}, request, delay, is_bill, call FROM steps
        WHERE {{ counts_for_flag(column, flag_key) }}
    )
)
{% endif %}
{% endif %}
{% endmacro %}

{# Keeps the copy that counts, by an order of kernel/duplicates.py. A row at least `within` µs apart from the previous copy is a separate event. #}
{% macro keep_first_copy(order, within) -%}
QUALIFY (abs(epoch_us(event_time) - epoch_us(lag(event_time) OVER (PARTITION BY unit_id, copy ORDER BY {{ order }}))) < {{ within }}) IS NOT TRUE
{%- endmacro %}

{# A relation after the macro of corrections.sql. #}
{% macro corrected(relation, flag_and_entries, within) -%}
{{ "source.corrected('%s', %s, max_gap := %d)" % (relation, flag_and_entries, within) }}
{%- endmacro %}
