-- A row is a `LetterCount`.
WITH by_unit AS (
    -- A row counts a unit's missing events with one fault, or its stray records with any fault.
    SELECT variation, reason, fault, why, stray_entry, unit_id, count(*) AS records, max(position) AS example FROM missing GROUP BY ALL
    UNION ALL
    SELECT variation, '', '', why, stray_entry, unit_id, count(*), max(position) FROM missing
    WHERE stray_entry IS NOT NULL AND why IS NULL
    GROUP BY variation, why, stray_entry, unit_id
)
SELECT variation, reason, fault, why, stray_entry, records, count(*), max(example) FROM by_unit GROUP BY ALL ORDER BY ALL
