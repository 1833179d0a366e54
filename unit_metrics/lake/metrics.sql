{#
Which rows count for a metric, for readouts and for the queries of signals: `is_read` selects events, `in_window` says when
they count, and `readings` lists them with their values. metrics.py defines `source` and `column`.
#}
{% from "lake/steps.sql" import combined, find_steps, without_repeats %}

{# Whether a metric reads an event. #}
{% macro is_read(column) -%}
(kind = '{{ column.metric.reads }}' AND {{ "guardrail" if column.metric.reads == "guardrail" else "event" }} = {{ column.metric.event | literal }})
{%- endmacro %}

{# Whether an event counts for a metric of a flag, given its `request_code`. kernel/outside_events.py has the rule. #}
{% macro counts_for_flag(column, flag_key) -%}
{% if column.checks_requests %}
(request_code IS NULL OR (unit_id, request_code) IN (
    SELECT (unit_id, unnest(list_filter(['request ' || user_request_id, 'trace ' || trace_id], lambda code: code IS NOT NULL)))
    FROM source.records WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure'
))
{%- else %}
{{ "true" if column.metric.about == "unit" else "request_code IS DISTINCT FROM 'unassigned'" }}
{%- endif %}
{%- endmacro %}

{# Whether a reading is in a metric's window. `age` is its time since the unit's entry, in µs. #}
{% macro in_window(column) -%}
age BETWEEN {{ column.metric.min_event_age }} AND {{ column.metric.window_us - 1 }}
{%- endmacro %}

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
{% macro record_columns(source) -%}
unit_id, variation, kind = 'outcome', event_time, copy, coalesce(checksum, (copy >> 33)::INTEGER) AS checksum
    {% for column in source.columns %}
    , {{ event_reading(column, has_maps=false) }} AS {{ column.name }}
    {% if column.unreadable_mark %}
    , {{ is_read(column) }} AND {{ column.is_unreadable(has_maps=false) }}
    {% endif %}
    {% endfor %}
{%- endmacro %}

{#
A query in which a row is an event, or a row of a table. It has a `reading` for each metric of the source.

`named` is the variation that the event names, if any. Rows of a unit with the same `copy` are one event; `once_within` applies
corrections, and keeps only the copy that counts. `checksum` orders events of the same time. Events before `since` were deleted.
`with_records=false` leaves out the events with a flag, which readouts read as arrays; see event_readings.py. It adds
what a readout needs to choose among copies, with `bytes` in place of a checksum of the record, and the `values` of
the events that meet the condition `is_bill`. It also leaves `counts_for_flag` to the readout. With the events with a flag, the
source must have one metric.
An event without a timestamp has the time of its record.
#}
{% macro readings(source, flag_key, since, with_records=true, once_within=none, is_bill="false") %}
{% if source.table %}
SELECT
    unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time, hash('{{ source.name }}', row_number() OVER ()) AS copy,
    (hash(unit_id, event_time, value) >> 33)::INTEGER AS checksum
    {% for column in source.columns %}
    , {{ reading(column, "value") if column.metric.field else "value" }} AS {{ column.name }}
    {% endfor %}
FROM {{ source.table }}
{% else %}
{% if with_records %}
WITH flag_records AS NOT MATERIALIZED (FROM source.records WHERE flag_key = {{ flag_key | literal }} AND kind <> 'exposure')
{% endif %}
{% set has_steps = source.step_events and with_records and not source.unit %}
{% if has_steps %}
, steps AS MATERIALIZED (  -- the call outcomes of requests with several attempts or a bill
{{ find_steps(flag_key, source.step_events, source.bill_rule) }}
)
{% endif %}
SELECT
    unit_id, NULL::VARCHAR AS named, false AS is_outcome, event_time, copy,
    coalesce(checksum, (hash(unit_id, copy) >> 33)::INTEGER) AS checksum
    {% for column in source.columns %}
    {% set value = event_reading(column, has_maps=true) %}
    , {{ "if(%s, %s, NULL)" % (counts_for_flag(column, flag_key), value) if with_records else value }} AS {{ column.name }}
    {% if column.unreadable_mark %}
    , {{ is_read(column) }} AND {{ column.is_unreadable(has_maps=true) }} AS {{ column.name }}_unreadable
    {% endif %}
    {% endfor %}
    {% if not with_records %}
    , generation, "offset", event_id, (hash("values", attributes, nullif(event_time, record_time)) >> 33)::INTEGER AS bytes
    , "values"['evidence.version'] AS version, if(kind = 'outcome', event, NULL) AS event
    , list_has_any(map_keys("values"), {{ OWN_TIME_MARKERS | texts }}) AS has_own_time
    , source.is_unassigned(attributes) AS is_unassigned
    , if(user_request_id IS NULL, NULL, hash(user_request_id)) AS request_hash, if(trace_id IS NULL, NULL, hash(trace_id)) AS trace_hash
    , {{ source.is_unpriced }} AS is_unpriced, if({{ is_bill }}, user_request_id, NULL) AS user_request_id, if({{ is_bill }}, "values", NULL) AS "values"
    {% endif %}
FROM {{ corrected("source.unit_records", 'NULL, map_entries("values"), request := source.request_code(attributes, user_request_id, trace_id)', once_within or (with_records and NEVER)) }}
{{ "ANTI JOIN (SELECT unit_id, xor(copy, 1::UBIGINT) AS copy FROM steps) USING (unit_id, copy)" if has_steps }}
WHERE {{ is_bill }} {% for column in source.columns if column.is_by_unit %} OR {{ is_read(column) }}{% endfor %}

{{ keep_first_copy(UNIT_EVENT_ORDER, once_within) if once_within }}
{% endif %}
{% if not source.table and not source.unit %}
{% if with_records %}
UNION ALL
SELECT {{ record_columns(source) }}
FROM {{ corrected("flag_records", 'flag_key, "values"', once_within) }} {{ "ANTI JOIN steps USING (unit_id, copy)" if source.step_events }}
{{ "WHERE dated_at >= " ~ since if since }}
{{ keep_first_copy(COPY_ORDER, once_within) if once_within }}
{% if source.step_events %}
UNION ALL
SELECT * EXCLUDE (request, delay, is_bill, call) REPLACE (
    {% for column in source.columns if column.metric.needs_requests %}
    {{ combined(column) if column.metric.step_rule else column.name }} AS {{ column.name }}{{ "," if not loop.last }}
    {% endfor %}
)
FROM (
    SELECT * REPLACE (
        {% for column in source.columns if column.metric.needs_requests %}
        {{ without_repeats(column) }} AS {{ column.name }}{{ "," if not loop.last }}
        {% endfor %}
    )
    FROM (
        SELECT {{ record_columns(source) }}, request, delay, is_bill, call FROM steps
        WHERE {{ counts_for_flag(source.columns[0], flag_key) }} {{ "AND dated_at >= " ~ since if since }}
    )
)
{% endif %}
{% endif %}
{% if since %}
UNION ALL
-- A fact stands in for its deleted events.
SELECT unit_id, variation, outcomes > 0, window_start, hash(variation, window_start), 0
    {% for column in source.columns %}
    , {{ fact_value(column) }} {{ ", false" if column.unreadable_mark }}
    {% endfor %}
    {{ ", NULL, NULL, NULL, 0, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL" if not with_records }}
FROM source.facts
WHERE flag_key = {{ flag_key | literal }} AND window_start < {{ since }}
{% endif %}
{% endif %}
{% endmacro %}

{# Keeps the copy that counts, by an order of kernel/duplicates.py. A row at least `within` µs apart from the previous copy is a separate event. #}
{% macro keep_first_copy(order, within) -%}
QUALIFY (abs(epoch_us(event_time) - epoch_us(lag(event_time) OVER (PARTITION BY unit_id, copy ORDER BY {{ order }}))) < {{ within }}) IS NOT TRUE
{%- endmacro %}

{# A relation after the macro of corrections.sql; unchanged without `within`. #}
{% macro corrected(relation, flag_and_entries, within) -%}
{{ "source.corrected('%s', %s, max_gap := %d)" % (relation, flag_and_entries, within) if within else relation }}
{%- endmacro %}

{# Whether a fact was computed as the metric is defined today. #}
{% macro is_carried(column) -%}
{% if column.carriers is none %}
true
{%- else %}
contract_version IN ({{ column.carriers | map("literal") | join(", ") or "''" }})
{%- endif %}
{%- endmacro %}

{% macro fact_value(column) -%}
CASE WHEN {{ is_carried(column) }} THEN metrics[{{ column.metric.name | literal }}] END
{%- endmacro %}
