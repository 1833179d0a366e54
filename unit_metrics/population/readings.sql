{% import "population/codes.sql" as codes %}
{% import "query/metrics.sql" as metrics %}
{# A bit for each compared fault of an answer; NULL if the event reports no answer. See unit_values/answers.py. #}
{% set faults %}
if(kind = 'outcome' AND event = {{ answers.CALL_EVENT | literal }}, 1, NULL) * list_sum([
    {% for fault in answers.ANSWER_FAULTS %}
    (source.value_of("values", '{{ fault }}') <> 0)::TINYINT * {{ 2 ** loop.index0 if fault in compared_faults else 0 }},
    {% endfor %}
])::TINYINT
{% endset %}
-- A row is an outcome, a guardrail or a row of a table, with what it adds to each metric. Texts become numbers here.
WITH readings AS (
    {% for source in sources %}
    {{ "UNION ALL BY NAME" if not loop.first }}
    ({{ metrics.readings(source, contract.flag_key, "make_timestamptz(" ~ events_since ~ ")", faults) }})
    {% endfor %}
)
SELECT
    hash(unit_id) AS unit,
    epoch_us(event_time) AS time,
    * EXCLUDE (unit_id, event_time) REPLACE (
        hash(unit_id, copy) AS copy,
        {{ codes.position("named", variations) }} AS named,
        coalesce(faults, {{ answers.UNREPORTED }})::TINYINT AS faults
    )
FROM readings
WHERE NOT {{ codes.is_during(offline) }} AND {{ codes.is_in_slice("unit_id", slice) }} {{ "AND unit_id = " ~ query.only | literal if query.only }}
