-- A row is a dead letter, what a replay does with it, and the partition and time of its event, if it is valid now.
--
-- `letters` has the place of each refused record. `valid` has the event in it where the worker would accept the record
-- now, with the partition that it belongs to; one without a flag key names its unit alone, and is never late. `horizons`
-- says for each flag and partition up to which time outcomes and guardrails are late, and `earliness` how long they may
-- be before a window. The other relations are views of the lake.

WITH fates AS (
    -- The fate of the record itself in the lake.
    SELECT letters.number, 'joined' AS fate FROM letters JOIN events USING (topic, "partition", "offset")
    UNION ALL
    SELECT letters.number, 'unjoined' FROM letters JOIN unjoined USING (topic, "partition", "offset")
    UNION ALL
    SELECT letters.number, 'refused' FROM letters JOIN refused USING (topic, "partition", "offset")
),

late AS (
    -- Events that no window can take any more.
    SELECT valid.number
    FROM valid
    JOIN horizons USING (flag_key, "partition")
    WHERE valid.event_time <= horizons.late_through + if(valid.kind = 'exposure', horizons.earliness, INTERVAL 0 SECOND)
    UNION
    -- An exposure opens a window after all closed ones of its unit. Other events join the window of their variation.
    SELECT valid.number
    FROM valid
    JOIN horizons USING (flag_key, "partition")
    JOIN facts USING (flag_key, unit_id)
    WHERE valid.event_time < facts.window_end
      AND (
          valid.kind = 'exposure'
          OR facts.window_start <= valid.event_time + horizons.earliness AND facts.variation = valid.variation
      )
)

SELECT
    CASE
        WHEN letters.sent THEN 'sent'
        WHEN fates.fate = 'joined' THEN 'joined'
        WHEN fates.fate = 'unjoined' AND NOT letters.corrected THEN 'late'
        WHEN fates.fate IS NULL AND letters."offset" >= coalesce(topics.first_offset, 0) THEN 'undecided'
        WHEN letters.truncated THEN 'truncated'
        WHEN valid.number IS NULL THEN 'refused'
        WHEN late.number IS NOT NULL THEN 'late'
        ELSE 'send'
    END AS code,
    coalesce(valid."partition", -1) AS "partition",
    epoch_us(valid.event_time) AS event_time
FROM letters
LEFT JOIN fates USING (number)
LEFT JOIN topics USING (topic, "partition")
LEFT JOIN valid USING (number)
LEFT JOIN late USING (number)
ORDER BY letters.number;
