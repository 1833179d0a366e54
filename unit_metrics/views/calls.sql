-- Lists and texts make sorts and joins slow, so these queries work on row numbers and times.
{% for kind, columns in (
    ("exposure", "attributes, model_route, prompt_version, retrieval_profile, fallback_used, failed, cancelled, settings, contract_version"),
    ("outcome", '"values"'),
) %}
-- A row is an {{ kind }} of the flag, however late it came.
CREATE OR REPLACE TEMP TABLE flag_{{ kind }}s AS
SELECT kind, event, unit_id, variation, event_time, event_id, copy, checksum, generation, "offset", window_start,
    trace_id, user_request_id, {{ columns }}
FROM source.records
WHERE flag_key = {{ flag_key | literal }} AND kind = '{{ kind }}' AND (hash(unit_id) >> 32) % {{ units.of }} = {{ units.number }}
    AND event_time >= make_timestamptz({{ outcomes_since if kind == "outcome" else 0 }});

{% if kind == "outcome" %}
CREATE OR REPLACE TEMP TABLE flag_outcomes AS FROM source.corrected('flag_outcomes', {{ flag_key | literal }}, "values");
{% endif %}

-- Keep only the first copy of each event.
DELETE FROM flag_{{ kind }}s WHERE rowid IN (
    SELECT rowid
    FROM flag_{{ kind }}s {% if kind == "exposure" %}, (SELECT NULL::STRUCT(key VARCHAR, value DOUBLE)[] AS "values"){% endif %}

    WHERE copy IN (SELECT copy FROM flag_{{ kind }}s GROUP BY copy HAVING count(*) > 1)
    QUALIFY row_number() OVER (PARTITION BY unit_id, copy ORDER BY {{ COPY_ORDER }}) > 1
);
{% endfor %}

-- A row is a call (the `rowid` of its exposure), with the time from which the unit's outcomes belong to that call.
CREATE OR REPLACE TEMP TABLE call_starts AS
WITH starts AS (
    -- Among simultaneous calls, `copy` makes the choice deterministic.
    SELECT unit_id, variation, event_time AS called_at, arg_max(rowid, copy) AS call FROM flag_exposures GROUP BY ALL
),
firsts AS (
    SELECT unit_id, variation, min(event_time) AS first_at FROM flag_exposures GROUP BY ALL
)
-- Outcomes may precede the first call of a unit a little, as in the join.
SELECT starts.*, if(called_at = first_at, called_at - to_microseconds({{ EARLINESS }}), called_at) AS since
FROM starts JOIN firsts USING (unit_id, variation);

-- An outcome without a flag counts if a metric of the flag reads it. It gets the variation of the preceding call.
INSERT INTO flag_outcomes BY NAME
WITH without_flag AS (
    SELECT unit_id, event, event_time, trace_id, user_request_id, map_entries("values") AS "values"
    FROM source.current_unit_events
    WHERE kind = 'outcome' AND list_contains({{ metric_events | texts }}, event) AND event_time >= make_timestamptz({{ outcomes_since }})
    QUALIFY row_number() OVER (PARTITION BY unit_id, copy, reused_at ORDER BY {{ UNIT_EVENT_ORDER }}) = 1
)
SELECT without_flag.*, call_starts.variation
FROM without_flag
ASOF JOIN call_starts ON call_starts.unit_id = without_flag.unit_id AND call_starts.since <= without_flag.event_time;

-- A row is the `rowid` of an outcome, with the `rowid` of its call.
CREATE OR REPLACE TEMP TABLE call_of_outcome AS
WITH named AS (
    -- A row is an outcome that has the ID of a call. The client appends `.call` to that ID, and the relay appends `#<event>`.
    SELECT outcome.rowid AS outcome, exposure.rowid AS call
    FROM flag_outcomes AS outcome
    JOIN flag_exposures AS exposure
        ON exposure.unit_id = outcome.unit_id AND exposure.event_id = regexp_replace(replace(outcome.event_id, '#' || outcome.event, ''), '\.call$', '')
),
unnamed AS (
    SELECT rowid AS outcome, unit_id, variation, event_time, coalesce('request ' || user_request_id, 'trace ' || trace_id) AS request
    FROM flag_outcomes
    WHERE rowid NOT IN (SELECT outcome FROM named)
),
request_starts AS (
    -- A row is a call of a request that outcomes name. A trace may also have earlier work, so only a request ID reaches back.
    SELECT
        unit_id, request, arg_max(call, copy) AS call,
        if(request ^@ 'request' AND event_time = min(event_time) OVER (PARTITION BY unit_id, request), make_timestamptz(0), event_time) AS since
    FROM (SELECT rowid AS call, unit_id, event_time, copy, unnest(['request ' || user_request_id, 'trace ' || trace_id]) AS request FROM flag_exposures)
    SEMI JOIN unnamed USING (unit_id, request)
    GROUP BY unit_id, request, event_time
),
by_request AS (
    -- A row is an outcome that names a request, with the latest call of that request before it.
    SELECT outcome, call
    FROM (FROM unnamed WHERE request IS NOT NULL) AS unnamed
    ASOF JOIN request_starts AS starts
        ON starts.unit_id = unnamed.unit_id AND starts.request = unnamed.request AND starts.since <= unnamed.event_time
)
FROM named
UNION ALL
FROM by_request
UNION ALL
SELECT outcome, call
FROM (FROM unnamed ANTI JOIN by_request USING (outcome)) AS unnamed
ASOF JOIN call_starts AS starts
    ON starts.unit_id = unnamed.unit_id AND starts.variation = unnamed.variation AND starts.since <= unnamed.event_time
WHERE event_time < called_at + to_microseconds({{ window_us }});

-- A row is an outcome, with its call.
CREATE OR REPLACE TEMP VIEW call_outcomes AS
SELECT call, event, "values" FROM flag_outcomes JOIN call_of_outcome ON outcome = flag_outcomes.rowid;
