-- Whether any event from before the flag file named a field proves that it was stored, and whether any lacks it.
WITH earlier AS (
    SELECT kind, event, guardrail, "values", attributes,
        contract_version IN {{ keeping | map(attribute="version") | list | texts }} AS keeps_attribute
    FROM source.records
    WHERE contract_version IN {{ field.unaware | map(attribute="version") | list | texts }}
    UNION ALL
    -- A text of an event without a flag proves nothing: another flag may have named it, or the event came after the edit.
    SELECT kind, event, guardrail, map_entries("values"), map_entries(attributes), false
    FROM source.current_unit_events
    WHERE epoch_us(event_time) < {{ edited_by }}
),
forms AS (
    SELECT keeps_attribute, {{ number }} IS NOT NULL AS is_number,
        source.value_of(attributes, {{ field.name | literal }}) IS NOT NULL AS is_text
    FROM earlier
    WHERE kind = '{{ metric.reads }}' AND coalesce(guardrail, event) = {{ metric.event | literal }}
)
SELECT bool_or((is_number AND {{ field.may_be_number }}) OR (is_text AND keeps_attribute)), bool_or(NOT is_number AND NOT is_text)
FROM forms
