-- A row is a fact window of the unit $unit: a fact, or an open window. An open window's end follows from its contract.
SELECT
    flag_key, variation, state, window_start AS start, window_end AS "end", flags AS marks, epoch, metrics,
    attributes, contract_version, false AS is_open
FROM source.facts_with_epoch
WHERE unit_id = $unit
UNION ALL BY NAME
SELECT
    flag_key, variation, state, window_start AS start, flags AS marks, epoch, MAP {} AS metrics, contract_version,
    attributes, true AS is_open
FROM open_units
LEFT JOIN source.contracts USING (flag_key, contract_version)
WHERE unit_id = $unit
ORDER BY flag_key, start, variation
