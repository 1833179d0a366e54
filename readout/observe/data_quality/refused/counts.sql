-- A row is a `LetterCount`.
WITH by_unit AS (
    -- A row counts a unit's events with one standing and fault, or its stray records with any fault.
    SELECT standing, variation, reason, fault, why, stray_entry, unit_id, count(*) AS records, max(position) AS example
    FROM standings
    WHERE why IS NULL OR standing = 'waived'
    GROUP BY ALL
    UNION ALL
    SELECT standing, variation, '', '', NULL, stray_entry, unit_id, count(*), max(position)
    FROM standings
    WHERE standing = 'stray'
    GROUP BY standing, variation, stray_entry, unit_id
)
SELECT standing, variation, reason, fault, why, stray_entry, records, count(*), max(example) FROM by_unit GROUP BY ALL ORDER BY ALL
