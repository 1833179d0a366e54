-- A row is a valid event that belongs to no fact and is not a duplicate. Formats 1 and 2 did not decode these events.
SELECT * REPLACE (map_entries(attributes) AS attributes, map_entries("values") AS "values")
FROM unjoined
WHERE (reason <> 'duplicate' OR "values"['evidence.version'] IS NOT NULL) AND kind IS NOT NULL
