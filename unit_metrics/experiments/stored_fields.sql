-- A row of `forms` is an event of a metric, with what it has in a field.
WITH all_events AS (
    SELECT kind, event, guardrail, event_time, "values", attributes,
        contract_version IN {{ field.unaware | map(attribute="version") | list | texts }} AS is_earlier,
        contract_version IN {{ keeping | map(attribute="version") | list | texts }} AS keeps_attribute
    FROM source.records
    WHERE flag_key = {{ field.unaware[0].flag_key | literal }}
    UNION ALL
    -- A text of an event without a flag proves nothing: another flag may have named it, or the event came after the edit.
    SELECT kind, event, guardrail, event_time, map_entries("values"), map_entries(attributes), epoch_us(event_time) < {{ edited_by }}, false
    FROM source.current_unit_events
),
forms AS (
    SELECT is_earlier, keeps_attribute, {{ number }} IS NOT NULL AS is_number,
        source.value_of(attributes, {{ field.condition.field | literal }}) IS NOT NULL AS is_text
    FROM all_events
    WHERE kind = '{{ metric.reads }}' AND coalesce(guardrail, event) IN {{ metric.events | texts }}
        AND (is_earlier OR {{ field.condition.has_null or field.is_absence_known }})
)
