-- A row is a dead letter, with the fate of its record in the lake. `letters` has their positions.

WITH recorded AS (
    SELECT number, 'joined' AS fate FROM letters JOIN events USING (generation, topic, "partition", "offset")
    UNION ALL
    SELECT number, 'joined' FROM letters JOIN unit_events USING (generation, topic, "partition", "offset")
    UNION ALL
    SELECT number, CASE reason WHEN 'late' THEN 'late' WHEN 'duplicate' THEN 'joined' ELSE 'unjoined' END
    FROM letters JOIN unjoined USING (generation, topic, "partition", "offset")
    UNION ALL
    SELECT number, 'refused' FROM letters JOIN refused USING (generation, topic, "partition", "offset")
    UNION ALL
    SELECT number, fate
    FROM letters
    ASOF JOIN (SELECT *, 'removed' AS fate FROM source.removed UNION ALL SELECT *, 'absent' FROM source.lost) AS deleted
        ON letters.generation = deleted.generation
        AND letters.topic = deleted.topic
        AND letters."partition" = deleted."partition"
        AND letters."offset" >= deleted.first_offset
    WHERE letters."offset" < deleted.next_offset
)

SELECT
    CASE
        WHEN recorded.fate IS NOT NULL THEN recorded.fate
        WHEN "offset" < logs.first_offset THEN 'absent'
        -- The letter was sent, but its checkpoint was never committed.
        WHEN generation < getvariable('generation') AND "offset" >= coalesce(logs.next_offset, 0) THEN 'superseded'
        ELSE 'undecided'
    END AS fate
FROM letters
LEFT JOIN recorded USING (number)
LEFT JOIN source.logs USING (generation, topic, "partition")
ORDER BY number;
