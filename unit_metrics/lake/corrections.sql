-- An event's ID as it was sent, without the hash that a number in `event_id` gets.
CREATE MACRO source.sent_id(event_id) AS
if(contains(event_id, '~'), regexp_replace(event_id, {{ CONTENT_SUFFIX | literal }}, ''), event_id);

-- The rows of a relation that count after corrections, which get the `copy` and `event_time` of their originals.
-- kernel/corrections.py explains the rule and its terms. `flag` and `entries` give a row's flag key and list of values.
-- If a row corrects an event that has reused an ID, `reused_at` is the time of that event. Otherwise it is NULL.
-- `request` gives the column `request_code`, which corrections inherit as in kernel/outside_events.py.
CREATE MACRO source.corrected(relation, flag, entries, max_gap := {{ NEVER }}, request := NULL::VARCHAR) AS TABLE
WITH with_subject AS NOT MATERIALIZED (
    SELECT
        *,
        request AS request_code,
        hash(flag, unit_id, kind, event, source.sent_id(event_id)) AS subject,
        if(source.value_of(entries, 'evidence.version') IS NULL, -1, greatest(source.value_of(entries, 'evidence.version'), 0)) AS version
    FROM query_table(relation)
),
versioned AS MATERIALIZED (
    SELECT DISTINCT subject FROM with_subject WHERE version >= 0 AND kind = 'outcome'
),
with_role AS (
    SELECT
        *,
        list_has_any(list_transform(entries, lambda entry: entry.key), {{ OWN_TIME_MARKERS | texts }}) IS TRUE AS has_own_time,
        min(version) FILTER (NOT has_own_time) OVER (PARTITION BY subject) AS lowest,
        min(version) FILTER (NOT has_own_time) OVER (PARTITION BY subject, event_time) AS lowest_at_time,
        max(request_code) FILTER (NOT has_own_time AND event_id IS NOT NULL) OVER (PARTITION BY subject) AS highest_code,
        NOT has_own_time AND (
            version > lowest AND (event_id IS NOT NULL OR lowest <= 1)
            OR version > lowest_at_time AND lowest_at_time < {{ MIN_TIME_VERSION }}
        ) AS is_correction,
        NOT has_own_time AND NOT is_correction AS is_original
    FROM with_subject SEMI JOIN versioned USING (subject)
),
with_gaps AS (
    SELECT
        *,
        epoch_us(event_time) - epoch_us(lag(event_time) OVER (PARTITION BY subject, copy, is_original ORDER BY event_time)) AS gap,
        greatest(event_time, min(event_time) FILTER (is_original) OVER (PARTITION BY subject)) AS matched_at
    FROM with_role
),
with_start AS (
    -- For an original, `start` is the time of its event's earliest copy.
    SELECT *, {
        'time': event_time,
        'copy': copy,
        'start': max(event_time) FILTER (gap IS NULL OR gap >= max_gap) OVER (PARTITION BY subject, copy, is_original ORDER BY event_time)
    } AS own
    FROM with_gaps
),
with_original AS (
    -- Unmatched corrections are left out.
    SELECT *, if(is_correction, max(own) FILTER (is_original) OVER so_far, own) AS original,
        min(event_time) FILTER (is_original) OVER (PARTITION BY subject) AS first_used_at,
        bool_or(has_own_time) OVER (PARTITION BY subject) AS is_relayed
    FROM with_start
    WINDOW so_far AS (PARTITION BY subject ORDER BY matched_at), same_time AS (PARTITION BY subject, event_time)
    QUALIFY NOT is_correction OR coalesce(
        min(copy) FILTER (is_original) OVER same_time = max(copy) FILTER (is_original) OVER same_time,
        min(copy) FILTER (is_original) OVER so_far = max(copy) FILTER (is_original) OVER so_far AND event_id IS NOT NULL
    )
)
SELECT * EXCLUDE (subject, version), NULL::TIMESTAMPTZ AS reused_at FROM with_subject ANTI JOIN versioned USING (subject)
UNION ALL
SELECT * EXCLUDE (
    subject, version, has_own_time, lowest, lowest_at_time, is_correction, is_original, gap, matched_at, own, original,
    first_used_at, is_relayed, highest_code
) REPLACE (
    original.copy AS copy,
    if(version >= 0 AND NOT has_own_time AND (request_code IS NULL OR highest_code LIKE 'unassigned %'), highest_code, request_code) AS request_code,
    if(is_correction OR is_original AND flag IS NULL AND version >= 0, original.start, event_time) AS event_time
), if(is_correction AND NOT is_relayed, nullif(original.start, first_used_at), NULL)
FROM with_original
WINDOW newest_first AS (PARTITION BY subject, has_own_time, original.copy, original.start ORDER BY version DESC, generation DESC, "offset" DESC)
-- Without a flag, the last copy of a version counts.
QUALIFY has_own_time OR if(flag IS NULL AND version >= 0, row_number() OVER newest_first = 1, version = max(version) OVER newest_first);
