{# See absent_values.py. #}
WITH declared(contract_version, flag_key, name, events, missing, known_since) AS (
    -- A row is a metric of a version of a flag file.
    VALUES (NULL::VARCHAR, NULL::VARCHAR, NULL::VARCHAR, NULL::VARCHAR[], NULL::DOUBLE, NULL::BIGINT)
    {% for contract, metric in metrics %}
    , (
        {{ [contract.version, contract.flag_key, metric.name] | map("literal") | join(", ") }}, {{ metric.events | texts }},
        {{ metric.missing }}::DOUBLE, {{ values.known_since(contract.flag_key, metric) }}
    )
    {% endfor %}
),
by_version AS (
    SELECT contract_version, list({'key': name, 'value': missing, 'known_since': known_since}) AS absent_values
    FROM declared
    {% if finds_unjoined %}
    ANTI JOIN (
        -- Feedback on a request without a user is of no unit, so it makes no 0 false.
        SELECT event FROM unit_events
        WHERE kind = 'outcome' AND NOT {{ IS_ANONYMOUS }}
        UNION SELECT name FROM source.deleted_names WHERE kind = 'outcome'
    ) ON list_contains(events, event)
    {% endif %}
    GROUP BY contract_version
)
{% if values.expenses %}
, without_amount AS (
    -- A row is a unit and variation, with its events that lack the amount of an expense.
    SELECT flag_key, unit_id, variation, list(expense) AS unknown_expenses
    FROM (
        SELECT flag_key, unit_id, variation, unnest([
            {% for column in values.expenses %}
            CASE WHEN event IN {{ column.metric.events | texts }} AND {{ column.is_unreadable(has_maps=true) }} THEN {
                'name': {{ column.title | literal }}, 'versions': {{ column.carriers | texts }}, 'time': epoch_us(event_time),
                'min_age': {{ column.metric.min_event_age }}::BIGINT, 'window': {{ column.metric.window_us }}::BIGINT
            } END,
            {% endfor %}
        ]) AS expense
        FROM {{ events }}
        WHERE kind = 'outcome' AND event IN {{ values.expenses | map(attribute="metric.events") | sum(start=()) | unique | list | texts }}
    )
    WHERE expense IS NOT NULL
    GROUP BY ALL
)
{% endif %}
SELECT stored.* REPLACE (
    map_from_entries(list_sort(map_entries(metrics) || [
        {'key': absent.key, 'value': absent.value}
        FOR absent IN coalesce(absent_values, [])
        IF NOT map_contains(metrics, absent.key) AND epoch_us(window_start) >= absent.known_since
        {% if values.expenses %}
            AND list_bool_or([
                unknown.name = absent.key AND list_contains(unknown.versions, stored.contract_version)
                    AND unknown.time - epoch_us(window_start) BETWEEN unknown.min_age AND unknown.window - 1
                FOR unknown IN unknown_expenses
            ]) IS NOT TRUE
        {% endif %}
    ])) AS metrics
)
FROM {{ facts }} AS stored
LEFT JOIN by_version USING (contract_version)
{% if values.expenses %}
LEFT JOIN without_amount USING (flag_key, unit_id, variation)
{% endif %}
