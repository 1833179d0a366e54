-- Checks that compare offsets. Each check is a view named check_….
--
-- A row of such a view is a range of `offsets` offsets that starts at `offset`. Its `fault` is NULL if it is correct.
-- The input tables:
--   from the lake's files: events, unjoined, refused, unit_events, segments
--   from the manifest: topics, undelivered, removed, lost, horizons
--   from Kafka: read (every record, with the reason to refuse it), unit_records (events without a flag), letters

-- A row is a range of offsets whose rows were removed on purpose, or are a recorded loss.
CREATE VIEW gone WITH (defer_binding) AS FROM removed UNION ALL FROM lost;

-- A row is a range of offsets whose records have a fate, or whose rows were removed, or that have no record.
CREATE VIEW fates WITH (defer_binding) AS
SELECT topic, "offset" AS first_offset, "offset" + 1 AS next_offset FROM events
UNION ALL SELECT topic, "offset", "offset" + 1 FROM unjoined
UNION ALL SELECT topic, "offset", "offset" + 1 FROM refused
UNION ALL SELECT topic, "offset", "offset" + 1 FROM unit_events
UNION ALL SELECT topic, first_offset, next_offset FROM gone
UNION ALL SELECT topic, first_offset, next_offset FROM undelivered;

-- A row is a record whose rows are gone.
CREATE MACRO removed_from(records) AS TABLE
SELECT records.*
FROM query_table(records) AS records
    ASOF JOIN gone AS removed ON records.topic = removed.topic AND records."offset" >= removed.first_offset
WHERE records."offset" < removed.next_offset;

-- Facts of a forgotten unit may stay under another ID; see sinks/maintenance/forgetting.py.
CREATE MACRO is_renamed(unit_id) AS starts_with(unit_id, 'forgotten-') AND length(unit_id) = 42;

CREATE VIEW renamed WITH (defer_binding) AS
SELECT topic, "offset" FROM events WHERE is_renamed(unit_id)
UNION ALL SELECT topic, "offset" FROM unjoined WHERE is_renamed(unit_id)
UNION ALL SELECT topic, "offset" FROM unit_events
WHERE is_renamed(unit_id)
    OR regexp_matches(concat(event_id, trace_id, user_request_id, attributes::VARCHAR, "values"::VARCHAR), 'forgotten-[0-9a-f]{32}');

-- A row is a unit of which rows were removed, renamed or read in an earlier generation, so that its other rows do not
-- follow from the topics.
CREATE VIEW removed_units WITH (defer_binding) AS
FROM earlier_units
UNION
-- Retention has deleted the events of these facts, and the topics may not have them either.
SELECT flag_key, unit_id FROM facts JOIN horizons USING (flag_key) WHERE epoch_us(window_start) < events_since
UNION
-- The reason of these unjoined events may depend on a window that retention has deleted.
SELECT flag_key, unit_id FROM unjoined JOIN horizons USING (flag_key)
WHERE events_since > 0 AND reason <> 'duplicate' AND epoch_us(event_time) < events_since + 2 * longest_window
UNION
SELECT flag_key, unit_id FROM facts JOIN horizons USING (flag_key)
WHERE events_since > 0 AND list_contains(flags, 'crossover') AND epoch_us(window_start) < events_since + longest_window
UNION
SELECT flag_key, unit_id FROM removed_from('records')
UNION
SELECT flag_key, unit_id FROM records SEMI JOIN renamed USING (topic, "offset")
UNION
SELECT flag_key, unit_id FROM facts WHERE is_renamed(unit_id)
UNION
SELECT flag_key, unit_id FROM unjoined WHERE is_renamed(unit_id);

-- A row is an event in segments that waits for its fate. Segments also keep events that were decided since.
CREATE VIEW waiting WITH (defer_binding) AS
SELECT topic, "offset" AS first_offset, "offset" + 1 AS next_offset, count(*) AS times
FROM segments
    JOIN topics USING (topic)
    LEFT JOIN horizons USING (flag_key)
    ANTI JOIN fates ON segments.topic = fates.topic AND segments."offset" = fates.first_offset
WHERE "offset" >= closed_offset OR epoch_us(event_time) > coalesce(decided_through, 0)
GROUP BY ALL;

CREATE VIEW accounted WITH (defer_binding) AS
SELECT * FROM fates UNION ALL SELECT topic, first_offset, next_offset FROM waiting;

CREATE VIEW delivered WITH (defer_binding) AS
SELECT topic, "offset" AS first_offset, "offset" + 1 AS next_offset FROM read
UNION ALL SELECT topic, first_offset, next_offset FROM undelivered;

-- A row is the range of a topic's offsets whose files the audit has read: all, unless --since leaves out earlier ones.
CREATE VIEW in_scope WITH (defer_binding) AS SELECT topic, since_offset AS first_offset, next_offset FROM topics;

-- A row is the range of a topic's offsets that the audit has read.
CREATE VIEW audited WITH (defer_binding) AS
SELECT topic, start_offset AS first_offset, next_offset FROM topics JOIN starts USING (topic);

-- A row is a range of offsets within `bounds` that is covered by no row of `ranges`, or by several rows.
CREATE MACRO miscounted(ranges, bounds) AS TABLE
WITH bounded AS (
    SELECT
        topic,
        greatest(ranges.first_offset, bounds.first_offset) AS first_offset,
        least(ranges.next_offset, bounds.next_offset) AS next_offset
    FROM query_table(ranges) AS ranges JOIN query_table(bounds) AS bounds USING (topic)
    UNION ALL SELECT topic, first_offset, first_offset FROM query_table(bounds)
    UNION ALL SELECT topic, next_offset, next_offset FROM query_table(bounds)
),
covered AS (
    SELECT *, max(next_offset) OVER earlier AS reached
    FROM bounded
    WHERE first_offset <= next_offset
    WINDOW earlier AS (
        PARTITION BY topic ORDER BY first_offset, next_offset ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
    )
)
SELECT
    topic,
    least(first_offset, reached) AS "offset",
    if(first_offset > reached, first_offset, least(next_offset, reached)) - "offset" AS offsets,
    first_offset > reached AS is_missing
FROM covered
WHERE first_offset <> reached AND offsets > 0;

CREATE VIEW check_account WITH (defer_binding) AS
SELECT topic, first_offset AS "offset", next_offset - first_offset AS offsets, NULL AS fault FROM in_scope
UNION ALL
SELECT topic, "offset", offsets, if(is_missing, 'without a fate', 'with two fates') AS fault
FROM miscounted('accounted', 'in_scope')
UNION ALL
SELECT topic, first_offset, 1, 'twice in segments' FROM waiting WHERE times > 1
UNION ALL
SELECT topic, fates.first_offset, 1, 'with a fate but never read'
FROM fates LEFT JOIN topics USING (topic)
WHERE (fates.first_offset BETWEEN topics.first_offset AND topics.next_offset - 1) IS NOT TRUE;

CREATE VIEW check_input WITH (defer_binding) AS
SELECT topic, first_offset AS "offset", next_offset - first_offset AS offsets, NULL AS fault FROM audited
UNION ALL
SELECT topic, "offset", offsets, if(is_missing, 'gone from the topic', 'in the topic but passed over') AS fault
FROM miscounted('delivered', 'audited');

-- Some reasons depend on settings, the clock or the flag files of that time, and are not checked.
CREATE VIEW check_refused WITH (defer_binding) AS
SELECT
    topic,
    "offset",
    1 AS offsets,
    CASE
        WHEN refused.reason = read.reason THEN NULL
        WHEN refused.reason IS NULL THEN 'not refused as ' || read.reason
        WHEN read.topic IS NULL THEN 'without a record'
        WHEN refused.reason IN ('too_large', 'future_timestamp', 'internal', 'unknown_flag', 'unknown_variation') THEN NULL
        WHEN refused.reason = 'misplaced' AND read.reason = 'rerouted' THEN NULL
        -- Earlier versions read fewer forms of a value, and refused such events before they looked at the names.
        WHEN refused.reason IN ('schema_violation', 'not_json', 'bad_framing')
            AND (read.has_other_form OR read.reason IN ('unknown_flag', 'unknown_variation')) THEN NULL
        ELSE refused.reason || ' instead of ' || coalesce(read.reason, 'accepted')
    END AS fault
FROM refused
    FULL JOIN (FROM read ANTI JOIN removed_from('read') USING (topic, "offset")) AS read USING (topic, "offset")
    JOIN starts USING (topic)
WHERE (refused.reason IS NOT NULL OR read.reason IS NOT NULL) AND "offset" >= start_offset;

-- Releases before lake format 8 read a number such as "event_id": 7 only as a value, and not also as the standard field.
CREATE MACRO has_number(numbers, field) AS
list_contains(list_transform(map_keys(numbers), lambda name: lower(translate(name, '_-', ''))), field);

CREATE MACRO contents(events) AS TABLE
SELECT
    topic,
    "offset",
    row(
        unit_id, kind, event, guardrail, severity, confirmed, record_time,
        if(has_number("values", 'timestamp'), NULL, event_time),
        -- Releases up to 0.10.0 took 0 for an ID, and added no hash to a number.
        if(has_number("values", 'eventid'), NULL, nullif(regexp_replace(event_id, '~[0-9a-f]{16}$', ''), '0')),
        list_sort(map_entries("values")),
        -- Whether such an event kept a text depends on the flag files at that moment, which the lake does not record.
        list_sort(list_filter(coalesce(map_entries(attributes), []), lambda entry: NOT list_contains(names, entry.key)))
    ) AS content,
    trace_id,
    user_request_id
FROM query_table(events), (SELECT coalesce(list(name), []) AS names FROM named_fields);

CREATE VIEW check_unit_events WITH (defer_binding) AS
WITH sent AS (
    FROM contents('unit_records')
        ANTI JOIN refused USING (topic, "offset")
        ANTI JOIN removed_from('unit_records') USING (topic, "offset")
        ANTI JOIN renamed USING (topic, "offset")
),
kept AS (
    FROM contents('unit_events') ANTI JOIN renamed USING (topic, "offset")
)
SELECT
    topic,
    "offset",
    1 AS offsets,
    CASE
        WHEN kept.content IS NULL THEN 'missing'
        WHEN sent.content IS NULL THEN 'extra'
        WHEN sent.content IS DISTINCT FROM kept.content THEN 'different'
        -- Rows from before lake format 10 have neither ID.
        WHEN coalesce(kept.trace_id, kept.user_request_id) IS NOT NULL
            AND (sent.trace_id, sent.user_request_id) IS DISTINCT FROM (kept.trace_id, kept.user_request_id) THEN 'different'
    END AS fault
FROM sent FULL JOIN kept USING (topic, "offset") JOIN starts USING (topic)
WHERE "offset" >= start_offset;

-- A row is a record that must have a dead letter. A dead letter may be sent more than once.
CREATE VIEW check_dead_letters WITH (defer_binding) AS
WITH owed AS (
    SELECT topic, "offset", reason FROM refused WHERE reason <> 'rerouted'
    UNION ALL SELECT topic, "offset", reason FROM unjoined WHERE coalesce(is_dead_letter, reason IN ('late', 'no_exposure'))
)
SELECT
    topic,
    "offset",
    1 AS offsets,
    CASE
        WHEN count(letters.reason) = 0 AND bool_and(has_letters) THEN 'missing (' || owed.reason || ')'
        WHEN NOT bool_or(coalesce(letters.digest = read.digest, true)) THEN 'with other content than the record'
    END AS fault
FROM owed LEFT JOIN letters USING (topic, "offset", reason) LEFT JOIN read USING (topic, "offset") JOIN starts USING (topic)
GROUP BY topic, "offset", owed.reason;

-- A row is a fate and how many offsets have it, as the manifest counts them.
CREATE VIEW totals WITH (defer_binding) AS
SELECT 'facts' AS fate, count(*) AS total FROM facts
UNION ALL SELECT 'joined', count(*) FROM events
UNION ALL SELECT 'by_unit', count(*) FROM unit_events
UNION ALL SELECT 'undelivered', coalesce(sum(next_offset - first_offset), 0) FROM undelivered
UNION ALL SELECT 'removed', coalesce(sum(next_offset - first_offset), 0) FROM removed
UNION ALL SELECT 'lost', coalesce(sum(next_offset - first_offset), 0) FROM lost
UNION ALL SELECT 'unjoined.' || reason, count(*) FROM unjoined GROUP BY reason
UNION ALL SELECT 'refused.' || reason, count(*) FROM refused GROUP BY reason;
