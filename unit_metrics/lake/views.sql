-- The relations that analysts see, and in the schema `source` the relations behind them. They are created for each
-- connection. view_tables.py fills the tables, from manifests and contracts; connection.py creates the views over the
-- lake's files: source.facts, events, unjoined, refused, unit_events, and source.segments.
--
-- A row of source.segments is a record in a file of open events, and source.open_events has the records that are not
-- decided yet. Both have lists of entries instead of maps, which is much faster. `partition` is the partition that will
-- decide the event. An event of an earlier generation may have been read in another partition, its `record_partition`.

-- A row is a partition, as described by its newest manifest.
CREATE TABLE manifests (
    "partition" INTEGER, seq BIGINT, committed_at TIMESTAMPTZ, watermark TIMESTAMPTZ, closed_through TIMESTAMPTZ,
    segments BIGINT, segment_rows BIGINT, unpublished BIGINT, totals MAP(VARCHAR, BIGINT),
    "group" VARCHAR, writer VARCHAR, pipeline_version VARCHAR, lake_id VARCHAR
);

-- A row is a topic and partition, and how far it is read.
CREATE TABLE topics (
    topic VARCHAR, "partition" INTEGER, kind VARCHAR, first_offset BIGINT, next_offset BIGINT, closed_offset BIGINT,
    generation INTEGER
);

-- Like `topics`, but for all generations.
CREATE TABLE source.logs (
    generation INTEGER, topic VARCHAR, "partition" INTEGER, kind VARCHAR, first_offset BIGINT, next_offset BIGINT
);

-- A row counts the rows of one fate that were deleted on purpose at one time.
CREATE TABLE removals (removed_at TIMESTAMPTZ, "rule" VARCHAR, "partition" INTEGER, fate VARCHAR, "rows" BIGINT);

-- A row is a recorded loss of records; NULL where it is unknown.
CREATE TABLE gaps (
    topic VARCHAR, "partition" INTEGER, generation INTEGER, kind VARCHAR, reason VARCHAR, first_offset BIGINT,
    next_offset BIGINT, records BIGINT, since TIMESTAMPTZ, until TIMESTAMPTZ, recorded_at TIMESTAMPTZ
);

-- A row is a flag, with the times before which retention has deleted its events and its facts.
CREATE TABLE retention (flag_key VARCHAR, events_since TIMESTAMPTZ, facts_since TIMESTAMPTZ);

-- A row is the name of an event without a flag, if retention has deleted some events with that name.
CREATE TABLE source.deleted_names (kind VARCHAR, name VARCHAR);

-- A row is a version of a contract, with its epoch. The newest version of a flag is its last row.
CREATE TABLE source.contracts (
    flag_key VARCHAR, epoch BIGINT, contract_version VARCHAR, experiment_key VARCHAR, "text" VARCHAR
);

-- A row is a fact with the epoch of its contract. The view `facts` adds the values of absent_values.py.
CREATE VIEW source.facts_with_epoch WITH (defer_binding) AS
SELECT stored.*, contracts.epoch
FROM source.facts AS stored
LEFT JOIN source.contracts USING (contract_version);

-- The value of a key in a list of entries. DuckDB lists the keys once for all lookups of a query outside of CASE.
CREATE MACRO source.value_of(entries, name) AS
entries[list_position(list_transform(entries, lambda entry: entry.key), name)].value;

-- Whether an event without a flag is the feedback of a run without an assignment.
CREATE MACRO source.is_unassigned(attributes) AS attributes[{{ UNASSIGNED_ATTRIBUTE | literal }}] IS NOT NULL;

-- The request code of such an event, as a text; see kernel/outside_events.py. Marked codes are the highest.
CREATE MACRO source.request_code(attributes, request_id, trace_id) AS
if(source.is_unassigned(attributes), concat('unassigned ', request_id), coalesce('request ' || request_id, 'trace ' || trace_id));

{% include "lake/corrections.sql" %}


-- A row is a record that was read and is not decided yet.
CREATE VIEW open_events WITH (defer_binding) AS
SELECT * EXCLUDE (record_partition) REPLACE (
    record_partition AS partition, map_from_entries(attributes) AS attributes, map_from_entries("values") AS "values"
)
FROM source.open_events;

-- A row is a record that belongs to a fact or is not decided yet. New records are here within a minute.
CREATE VIEW all_events WITH (defer_binding) AS
WITH recorded AS (
    SELECT * FROM events
    UNION ALL BY NAME
    SELECT * FROM open_events
)
SELECT
    flag_key, unit_id, variation, kind, event, event_time, fallback_used, failed, "values", guardrail, severity, confirmed,
    topic, partition, "offset", contract_version, trace_id, model_route, cancelled, generation, checksum, attributes,
    prompt_version, retrieval_profile, settings, user_request_id
FROM recorded;

-- A row is a valid event that belongs to no fact and is not a duplicate. Formats 1 and 2 did not decode these events.
CREATE VIEW source.unjoined_records WITH (defer_binding) AS
SELECT * REPLACE (map_entries(attributes) AS attributes, map_entries("values") AS "values")
FROM unjoined
WHERE (reason <> 'duplicate' OR "values"['evidence.version'] IS NOT NULL) AND kind IS NOT NULL;

-- A row is an event without a flag that no change from the relay replaces or deletes. See contracts/wire/markers.py.
CREATE VIEW source.unit_records WITH (defer_binding) AS
WITH versions AS NOT MATERIALIZED (
    FROM unit_events WHERE "values"['evidence.version'] IS NOT NULL
    QUALIFY bool_or(
        list_has_any(map_keys("values"), {{ OWN_TIME_MARKERS | texts }})
        -- a retry of a relay up to 0.11.0
        OR event_id = source.sent_id(event_id) AND "values"['evidence.version'] BETWEEN epoch_us(event_time) + {{ EARLINESS }} AND {{ MAX_TIME }}
    ) OVER (PARTITION BY kind, event, unit_id, event_id)
),
latest AS (
    -- A row is the last version of an event, or of a row of one table.
    SELECT
        *,
        "values"['evidence.table'] AS table_hash,
        if("values"['evidence.sequence'] IS NULL, unit_id, '') AS id_scope,
        ("values"['evidence.version'], coalesce("values"['evidence.sequence'], 0), record_time, "offset") AS recency,
        max(unit_id) FILTER ("values"['evidence.inserted'] IS NOT NULL) OVER same_row AS inserted_unit
    FROM versions
    WINDOW same_row AS (PARTITION BY kind, event, event_id, id_scope, table_hash)
    QUALIFY 1 = row_number() OVER (same_row ORDER BY recency DESC)
),
with_tables AS (
    -- Version 0.4.0 did not record the table. Such a row is assigned to the table with the same ID and unit, or else to a table
    -- that has changed this ID without inserting it.
    SELECT *, coalesce(
        table_hash,
        min(table_hash) OVER (PARTITION BY kind, event, event_id, unit_id),
        min(table_hash) OVER (PARTITION BY kind, event, event_id, coalesce(inserted_unit, unit_id)),
        min(table_hash) FILTER (inserted_unit IS NULL) OVER (PARTITION BY kind, event, event_id)
    ) AS row_table
    FROM latest
)
SELECT *, {{ UNIT_EVENT_KEY }} AS copy
FROM unit_events ANTI JOIN versions USING (kind, event, unit_id, event_id)
UNION ALL
SELECT * EXCLUDE (table_hash, id_scope, recency, inserted_unit, row_table), {{ UNIT_EVENT_KEY }}
FROM with_tables
QUALIFY "values"['evidence.deleted'] IS NULL
    AND 1 = row_number() OVER (PARTITION BY kind, event, event_id, id_scope, row_table ORDER BY recency DESC);

-- A row is such an event that no correction replaces.
CREATE VIEW source.current_unit_events WITH (defer_binding) AS
FROM source.corrected(
    'source.unit_records', NULL, map_entries("values"), max_gap := source.longest_window(NULL, event),
    request := source.request_code(attributes, user_request_id, trace_id)
);

-- A row is an outcome without a flag that names its request, once, in the form of source.records. Its `copy` differs in
-- the last bit from that in source.unit_records, since an event with a flag may have the same name and ID.
CREATE VIEW source.bills WITH (defer_binding) AS
SELECT * REPLACE (map_entries(attributes) AS attributes, map_entries("values") AS "values", xor(copy, 1::UBIGINT) AS copy),
    event_time AS dated_at
FROM (
    FROM source.current_unit_events
    QUALIFY 1 = row_number() OVER (PARTITION BY unit_id, copy, reused_at ORDER BY {{ UNIT_EVENT_ORDER }})
)
WHERE kind = 'outcome' AND user_request_id IS NOT NULL;

-- Formats 1 and 2 stored no duplicate key. records.py sets this to false if the lake has no events in those formats.
CREATE MACRO source.may_lack_keys() AS true;

-- A row is a valid event that names a flag, however late it came. Rows of a unit with the same `copy` are one event.
-- Retention deletes rows by `dated_at`.
CREATE VIEW source.records WITH (defer_binding) AS
WITH keyless AS (
    -- A later copy of a row without a duplicate key is recognised by its content.
    SELECT flag_key, unit_id, kind, event, variation, event_time, true AS has_keyless_copy
    FROM events
    WHERE checksum IS NULL AND source.may_lack_keys()
),
without_fact AS (
    SELECT *, 'open' AS fate FROM source.open_events
    UNION ALL BY NAME
    SELECT *, 'unjoined' AS fate FROM source.unjoined_records
),
every_record AS (
    -- The join has already removed the duplicates among these events.
    SELECT
        * REPLACE (map_entries(attributes) AS attributes, map_entries("values") AS "values"),
        'joined' AS fate, window_start AS dated_at, hash(kind, "offset") AS keyless_copy
    FROM events
    UNION ALL BY NAME
    SELECT *, event_time AS dated_at, if(checksum IS NULL, hash(kind, event_time, event, guardrail, variation, "values"), 0) AS keyless_copy
    FROM without_fact
    LEFT JOIN keyless USING (flag_key, unit_id, kind, event, variation, event_time)
    WHERE has_keyless_copy IS NOT TRUE  -- unlike an anti join, this passes a filter on flag_key on to both sides
)
SELECT
    flag_key, unit_id, variation, kind, event, event_time, "values", guardrail, severity, confirmed, attributes, segments,
    assignment_unit, trace_id, user_request_id, event_id, settings, error_type, listed_calls,
    model_route, prompt_version, retrieval_profile, fallback_used, failed, cancelled, checksum, contract_version, partition,
    window_start, dated_at, fate, reason, generation, topic, record_partition, "offset",
    if(source.may_lack_keys() AND event_id IS NULL AND checksum IS NULL, keyless_copy, {{ COPY_KEY }}) AS copy
FROM every_record;

-- A row is a valid event, however often it was published. Of its copies, the row is the copy that readouts count.
CREATE VIEW events_once WITH (defer_binding) AS
WITH copies AS (
    -- The rows of source.records. Converting the maps of joined events to lists and back would take most of the time.
    SELECT *, 'joined' AS fate FROM events
    UNION ALL BY NAME
    SELECT * REPLACE (
        coalesce(record_partition, partition) AS partition,
        map_from_entries(attributes) AS attributes, map_from_entries("values") AS "values"
    )
    FROM source.records
    WHERE fate <> 'joined'
),
with_flag AS (
    -- A close turns a missing map into an empty map. Here, both give the same row.
    SELECT * REPLACE (
        coalesce(corrected_values, "values", MAP {}) AS "values",
        coalesce(nullif(corrected_attributes, MAP {}), attributes, MAP {}) AS attributes,
        if(corrected_values IS NULL, listed_calls, corrected_calls) AS listed_calls,
        if(kind = 'exposure', failed IS TRUE, failed) AS failed,
        if(kind = 'exposure', cancelled IS TRUE, cancelled) AS cancelled
    )
    FROM copies LEFT JOIN source.surplus_copies USING (flag_key, unit_id, event, generation, topic, "offset")
    WHERE is_surplus IS NOT TRUE  -- unlike an anti join, this passes a query's filters on to surplus_copies.py
),
without_flag AS (
    SELECT *, 'by_unit' AS fate
    FROM source.current_unit_events
    QUALIFY 1 = row_number() OVER (PARTITION BY unit_id, copy, reused_at ORDER BY {{ UNIT_EVENT_ORDER }})
)
SELECT
    flag_key, unit_id, variation, kind, event, event_id, event_time, "values", attributes, segments, assignment_unit,
    model_route, prompt_version, retrieval_profile, settings, fallback_used, failed, cancelled, trace_id, user_request_id,
    guardrail, severity, confirmed, fate, reason, contract_version, generation, topic, partition, "offset", error_type,
    listed_calls
FROM (FROM with_flag UNION ALL BY NAME FROM without_flag);

-- A row is an exposure whose fact window is still open.
CREATE VIEW exposures_open WITH (defer_binding) AS
SELECT
    flag_key, unit_id, variation, event_time, topic, partition, "offset", event, event_id, assignment_unit, model_route,
    prompt_version, retrieval_profile, fallback_used, failed, attributes, segments, contract_version, trace_id, generation,
    user_request_id
FROM open_events
WHERE kind = 'exposure';

-- A row is a version of a contract: its epoch, and how many facts were computed under it.
CREATE VIEW contracts WITH (defer_binding) AS
WITH used AS (
    SELECT
        contract_version,
        min(window_start) AS first_used,
        max(window_start) AS last_used,
        count(*) AS facts,
        count(*) FILTER (clean) AS clean
    FROM source.facts
    GROUP BY contract_version
)
SELECT
    stored.flag_key,
    stored.epoch,
    contract_version,
    stored.experiment_key,
    used.first_used,
    used.last_used,
    coalesce(used.facts, 0) AS facts,
    coalesce(used.clean, 0) AS clean,
    stored.text
FROM source.contracts AS stored
LEFT JOIN used USING (contract_version)
ORDER BY stored.flag_key, stored.epoch, used.first_used, contract_version;

-- A row is a flag, epoch and variation: its facts, and how many of them carry each mark.
CREATE VIEW facts_by_variation WITH (defer_binding) AS
SELECT
    flag_key,
    epoch,
    variation,
    count(*) AS facts,
    count(*) FILTER (clean) AS clean
    {% for mark in marks %}
    , count(*) FILTER (list_contains(flags, {{ mark | literal }})) AS {{ mark }}
    {% endfor %}
FROM source.facts_with_epoch
GROUP BY flag_key, epoch, variation
ORDER BY flag_key, epoch, variation;
