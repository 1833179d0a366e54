-- The views that say what became of each offset. They follow views.sql, on a connection that has all flags.

-- A row is a range of offsets that Kafka returns no record for.
CREATE TABLE source.undelivered (
    topic VARCHAR, "partition" INTEGER, first_offset BIGINT, next_offset BIGINT, generation INTEGER
);

-- A row is a range of offsets whose records were removed on purpose.
CREATE TABLE source.removed AS FROM source.undelivered;

-- A row is a range of offsets in a gap.
CREATE TABLE source.lost AS FROM source.undelivered;

-- A row is an offset and its fate. Offsets that no committed manifest covers are left out: a worker may be writing them.
CREATE VIEW account_offsets WITH (defer_binding) AS
WITH fates AS (
    SELECT generation, topic, partition, "offset", 'joined' AS fate, CAST(NULL AS VARCHAR) AS reason FROM events
    UNION ALL
    SELECT generation, topic, partition, "offset", 'unjoined', reason FROM unjoined
    UNION ALL
    SELECT generation, topic, partition, "offset", 'refused', reason FROM refused
    UNION ALL
    SELECT generation, topic, partition, "offset", 'by_unit', NULL FROM unit_events
    UNION ALL
    SELECT generation, topic, partition, "offset", 'open', NULL FROM open_events
    UNION ALL
    SELECT generation, topic, partition, unnest(range(first_offset, next_offset)), 'undelivered', NULL FROM source.undelivered
    UNION ALL
    SELECT generation, topic, partition, unnest(range(first_offset, next_offset)), 'removed', NULL FROM source.removed
    UNION ALL
    SELECT generation, topic, partition, unnest(range(first_offset, next_offset)), 'lost', NULL FROM source.lost
)
SELECT fates.topic, fates.partition, fates."offset", fates.fate, fates.reason, fates.generation
FROM fates
JOIN source.logs USING (generation, topic, partition)
WHERE fates."offset" >= logs.first_offset AND fates."offset" < logs.next_offset;

-- A row is a topic and partition of a generation: how many of its offsets have each fate, and how many have none.
CREATE VIEW account WITH (defer_binding) AS
WITH removed AS (
    -- Most offsets may have been removed, so they are counted by range instead of being listed.
    SELECT generation, topic, partition, sum(next_offset - first_offset)::BIGINT AS offsets FROM source.removed GROUP BY ALL
),
lost AS (
    SELECT generation, topic, partition, sum(next_offset - first_offset)::BIGINT AS offsets FROM source.lost GROUP BY ALL
),
others AS (
    FROM account_offsets WHERE fate <> 'removed' AND fate <> 'lost'
)
SELECT
    logs.topic,
    logs.partition,
    logs.first_offset,
    logs.next_offset,
    count(*) FILTER (fate = 'joined') AS joined,
    {% for reason in unjoined %}
    count(*) FILTER (fate = 'unjoined' AND reason = {{ reason | literal }}) AS {{ reason }},
    {% endfor %}
    {% for reason in refused %}
    count(*) FILTER (fate = 'refused' AND reason = {{ reason | literal }}) AS {{ reason }},
    {% endfor %}
    count(*) FILTER (fate = 'by_unit') AS by_unit,
    count(*) FILTER (fate = 'undelivered') AS undelivered,
    count(*) FILTER (fate = 'open') AS open,
    coalesce(removed.offsets, 0) AS removed,
    logs.next_offset - logs.first_offset - count(fate) - coalesce(removed.offsets, 0) - coalesce(lost.offsets, 0)
        AS unaccounted,
    coalesce(lost.offsets, 0) AS lost,
    logs.generation
FROM source.logs
LEFT JOIN others USING (generation, topic, partition)
LEFT JOIN removed USING (generation, topic, partition)
LEFT JOIN lost USING (generation, topic, partition)
GROUP BY logs.generation, logs.topic, logs.partition, logs.first_offset, logs.next_offset, removed.offsets, lost.offsets
ORDER BY logs.generation, logs.topic, logs.partition;
