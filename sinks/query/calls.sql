-- A row is an exposure or outcome of the flag, once, however late it came.
CREATE OR REPLACE TEMP TABLE flag_records AS
FROM source.records
SELECT
    unit_id, variation, kind, event, event_time, event_id, copy, "values", attributes, model_route, prompt_version,
    retrieval_profile, fallback_used, failed, cancelled, trace_id, contract_version
WHERE flag_key = {{ flag_key | literal }} AND kind IN ('exposure', 'outcome')
QUALIFY row_number() OVER (PARTITION BY unit_id, copy ORDER BY window_start NULLS LAST, event_time) = 1;

-- A row is an outcome, with the `copy` of the exposure that it belongs to.
CREATE OR REPLACE TEMP TABLE call_outcomes AS
WITH calls AS (
    -- A row is a call. Outcomes may precede the first one of a unit a little, as in the join.
    SELECT
        unit_id, variation, event_time, event_id, copy,
        if(
            event_time = min(event_time) OVER (PARTITION BY unit_id, variation),
            event_time - to_microseconds({{ EARLINESS }}),
            event_time
        ) AS since
    FROM flag_records
    WHERE kind = 'exposure'
),
starts AS (
    -- A row is a time from which a unit's outcomes belong to a call. Of simultaneous calls, it is always the same one.
    SELECT unit_id, variation, since, max(event_time) AS called_at, max(copy) AS call FROM calls GROUP BY ALL
),
without_flag AS (
    -- A row is an outcome that names only its unit, and that a metric of the flag reads.
    SELECT unit_id, event, event_time, map_entries("values") AS "values"
    FROM unit_events
    WHERE kind = 'outcome' AND list_contains({{ metric_events | texts }}, event)
    QUALIFY row_number() OVER (PARTITION BY unit_id, {{ UNIT_EVENT_KEY }} ORDER BY record_time, "offset") = 1
),
outcomes AS (
    -- A row is an outcome, with the call whose ID it has. The client appends `.call` to that ID.
    SELECT outcome.unit_id, outcome.variation, outcome.event, outcome.event_time, outcome."values", calls.copy AS named_call
    FROM flag_records AS outcome
    LEFT JOIN calls ON calls.unit_id = outcome.unit_id AND calls.event_id = regexp_replace(outcome.event_id, '\.call$', '')
    WHERE outcome.kind = 'outcome'
    UNION ALL BY NAME
    SELECT without_flag.*, starts.variation
    FROM without_flag
    ASOF JOIN starts ON starts.unit_id = without_flag.unit_id AND starts.since <= without_flag.event_time
)
SELECT outcomes.unit_id, coalesce(named_call, starts.call) AS copy, event, "values"
FROM outcomes
ASOF LEFT JOIN starts
    ON starts.unit_id = outcomes.unit_id AND starts.variation = outcomes.variation AND starts.since <= outcomes.event_time
WHERE named_call IS NOT NULL OR outcomes.event_time < starts.called_at + to_microseconds({{ window_us }});
