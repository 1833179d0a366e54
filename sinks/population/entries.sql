{% import "query/metrics.sql" as metrics %}
{% set flag = flag_key | literal %}
{% set events = sources[0] %}

{% macro overlaps(spans, first, last) -%}
(false {% for span in spans %} OR (epoch_us({{ last }}) >= {{ span.since }} AND epoch_us({{ first }}) < {{ span.until }}){% endfor %})
{%- endmacro %}

{# A number with one bit for each scope that contains a time. #}
{% macro scopes_at(time) -%}
(0 {% for spans in scopes %} + {{ 2 ** loop.index0 }} * {{ overlaps(spans, time, time) }}::INTEGER{% endfor %})::UTINYINT
{%- endmacro %}

{# Whether a call ran the route of a variation. A call without an answer is taken to have tried its own. #}
{% macro ran(route, is_unanswered, fell_back) -%}
CASE
    WHEN variation = {{ route.variation | literal }} AND {{ fell_back }} THEN false
    {% if route.reported is not none %}
    WHEN NOT ({{ is_unanswered }}) THEN {{ route.reported }}
    {% endif %}
    ELSE variation = {{ route.variation | literal }}
END
{%- endmacro %}

{% set fact_is_excluded = "list_has_any(flags, ['excluded_unit', 'assignment_unit_mismatch'])" %}

{% set since = "make_timestamptz(" ~ events_since ~ ")" %}
{% set of_unit = "AND unit_id = " ~ only | literal if only else "" %}
{% set is_offline = overlaps(offline, "event_time", "event_time") %}

{# Subqueries rather than CTEs, which DuckDB would read once with the columns that any of their uses needs. #}
{% set closed %}(FROM source.facts WHERE flag_key = {{ flag }} {{ of_unit }}) AS closed{% endset %}
{% set all_records %}FROM source.records WHERE flag_key = {{ flag }} AND dated_at >= {{ since }} {{ of_unit }}{% endset %}
{% set records %}
{% if uses_facts %}
(
    {{ all_records }} AND window_start IS NULL
    UNION ALL
    FROM ({{ all_records }} AND window_start IS NOT NULL) SEMI JOIN revisited USING (unit_id)
) AS records
{% else %}
({{ all_records }}) AS records
{% endif %}
{% endset %}

{# An event after a call during an outage is taken for an outcome of that call. #}
{% set is_left_out %}
({{ is_offline }}
{% if has_outages %}
OR EXISTS (FROM aftermaths WHERE owner = unit_id AND event_time >= since AND epoch_us(event_time) < until)
{% endif %}
)
{% endset %}

{# A number with one bit for each of the named segments that an exposure is in. #}
{% set segment_bits %}
(0 {% for name in segments.names %} + {{ 2 ** loop.index0 }} * (list_contains(segments, {{ name | literal }}) IS TRUE)::INTEGER{% endfor %})::UTINYINT
{% endset %}

{% set is_sampled = "hash(unit_id) % " ~ segments.one_in ~ " = 0" %}

{# A number with one bit for each variation. #}
{% macro bit_of(variation) -%}
CASE {{ variation }} {% for name in variations %} WHEN {{ name | literal }} THEN {{ 2 ** (loop.index0 % 63) }}{% endfor %} ELSE 0 END::BIGINT
{%- endmacro %}

-- A row is an entry: a unit at its first exposure in one or more scopes, with what happened in its metric windows.
WITH
{% if uses_facts %}
uncached AS MATERIALIZED (
    -- A row is the hash of a unit that one fact does not describe in full. Its entries are computed from its events.
    SELECT hash(unit_id) AS unit_hash
    FROM {{ closed }}
    GROUP BY ALL
    HAVING count(*) > 1 OR bool_or(
        window_start < {{ since }}
        OR contract_version NOT IN ({{ same_eligibility | map("literal") | join(", ") or "''" }})
        OR {{ metrics.is_stale(events) }}
        OR {{ overlaps(offline, "window_start", "window_end") }}
        {% if events.columns | selectattr("metric.per_call") | list %}
        OR outcomes > 1
        {% endif %}
        OR CASE
            WHEN exposures > 1 THEN
                failures > 0
                OR flags NOT IN ([], ['wrong_state'])
                OR {{ scopes_at("window_start") }} <> {{ scopes_at("last_exposure_at") }}
            WHEN NOT clean THEN list_contains(flags, 'variation_mismatch')
            ELSE false
        END
    )
    UNION ALL
    SELECT hash(unit_id) FROM source.open_events WHERE flag_key = {{ flag }}
    UNION ALL
    SELECT hash(unit_id) FROM source.unjoined_records WHERE flag_key = {{ flag }}
    UNION ALL
    SELECT hash(unit_id) FROM events WHERE flag_key = {{ flag }} AND cancelled
    UNION ALL
    SELECT hash(unit_id) {{ metrics.flagless_events(events) }}
),
revisited AS MATERIALIZED (
    -- A row is such a unit with a fact. Without any, no file of closed events is read.
    SELECT DISTINCT unit_id FROM {{ closed }} SEMI JOIN uncached ON hash(unit_id) = unit_hash
),
{% endif %}
exposures AS (
    -- A row is an exposure, and whether the current flag file excludes it.
    SELECT
        unit_id, variation, event_time, copy, partition, attributes, model_route, prompt_version, retrieval_profile,
        fallback_used, failed IS TRUE AS failed, cancelled IS TRUE AS cancelled,
        {{ segment_bits }} AS segment_bits,
        coalesce(
            len(segments) > 0 AND (
                false
                {% for segment in contract.exclusions %}
                OR list_contains(segments, {{ segment | literal }})
                {% endfor %}
                {% if contract.eligible_segment %}
                OR NOT list_contains(segments, {{ contract.eligible_segment | literal }})
                {% endif %}
            )
            {% for name in other_units %}
            OR assignment_unit = {{ name | literal }}
            {% endfor %},
            false
        ) AS is_excluded
    FROM {{ records }}
    WHERE kind = 'exposure' AND assignment_unit IS NOT NULL
    {% if has_old_events %}
    UNION ALL
    -- Formats 1 and 2 kept attributes and exclusions in facts alone.
    SELECT
        unit_id, variation, event_time, copy, records.partition, map_entries(closed.attributes), records.model_route,
        records.prompt_version, records.retrieval_profile, fallback_used, failed IS TRUE, false, 0, {{ fact_is_excluded }}
    FROM {{ records }}
    JOIN {{ closed }} USING (unit_id, variation, window_start)
    WHERE kind = 'exposure' AND records.assignment_unit IS NULL
    {% endif %}
    UNION ALL
    -- A fact stands in for its deleted events.
    SELECT
        unit_id, variation, window_start, hash(window_start, variation, number), partition, map_entries(attributes),
        model_route, prompt_version, retrieval_profile, number < fallbacks, number < failures, false, 0, {{ fact_is_excluded }}
    FROM (SELECT *, unnest(range(exposures)) AS number FROM {{ closed }} WHERE window_start < {{ since }})
),
judged AS (
    -- A row is one of these: whose it is, which scopes contain it, and which routes it ran.
    SELECT
        {% if events.unit %}
        unit_id AS assigned_id,
        -- The attribute may be missing until a later exposure, as when a customer logs in.
        coalesce(
            source.value_of(attributes, {{ events.unit | literal }}),
            arg_min(source.value_of(attributes, {{ events.unit | literal }}), event_time) OVER (PARTITION BY exposures.unit_id)
        ) AS owner,
        {% else %}
        unit_id AS owner,
        {% endif %}
        variation, event_time, copy, partition, fallback_used, failed, cancelled, segment_bits,
        CASE WHEN is_excluded THEN 0::UTINYINT ELSE {{ scopes_at("event_time") }} END AS scopes,
        NOT (fallback_used OR failed OR cancelled) AND {{ has_drifted }} AS has_drifted
        {% for route in routes %}
        , {{ ran(route, "failed OR cancelled", "fallback_used") }} AS ran_{{ loop.index0 }}
        {% endfor %}
        {% for name in attributes %}
        , source.value_of(attributes, {{ name | literal }}) AS attribute_{{ loop.index0 }}
        {% endfor %}
    FROM exposures
),
{% if has_outages %}
aftermaths AS MATERIALIZED (
    -- A row is the time from a call during an outage to the next call of its unit.
    SELECT
        owner, event_time AS since,
        coalesce(epoch_us(lead(event_time) OVER (PARTITION BY owner ORDER BY event_time)) - {{ EARLINESS }}, 1::BIGINT << 62) AS until
    FROM judged
    SEMI JOIN (FROM judged WHERE {{ is_offline }}) USING (owner)
    QUALIFY {{ is_offline }}
),
{% endif %}
calls AS MATERIALIZED (
    -- A row is a call outside an outage, once however often it was sent. `opens` are the scopes in which it is the first of its unit.
    SELECT
        * EXCLUDE (owner, copy, scopes),
        owner AS unit_id,
        hash(owner, event_time, variation, copy) AS number,
        {% if events.unit %}
        count(DISTINCT assigned_id) OVER (PARTITION BY owner)::INTEGER AS members,
        {% endif %}
        scopes & ~coalesce(bit_or(scopes) OVER earlier, 0::UTINYINT) AS opens
    FROM judged
    WHERE owner IS NOT NULL AND NOT {{ is_offline }}
    WINDOW earlier AS (
        PARTITION BY owner ORDER BY event_time, variation, copy ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
    )
    QUALIFY copy IS DISTINCT FROM lag(copy) OVER earlier
),
openers AS (
    FROM calls WHERE opens > 0
),
histories AS MATERIALIZED (
    -- A row is an entry, with the calls in its longest window.
    SELECT
        number,
        bit_or({{ bit_of("variation") }}) AS variations,
        count_if(is_within)::INTEGER AS calls,
        count_if(is_within AND (failed OR cancelled))::INTEGER AS unanswered,
        count_if(is_within AND fallback_used)::INTEGER AS fallbacks,
        (max(age) // 1000000)::INTEGER AS active_seconds,
        fallbacks > 0 AS fallback,
        bool_or(is_within AND failed) AS failed,
        bool_or(is_within AND cancelled) AS cancelled,
        bool_or(is_within AND has_drifted) AS route_drift,
        bool_or(is_within AND variation <> entry_variation) AS crossover
        {% for route in routes %}
        {% set route_number = loop.index0 %}
        {% for window in windows %}
        , avg(CASE WHEN is_within AND age < {{ window }} THEN 100 * ran_{{ route_number }}::INTEGER END)::UTINYINT AS ran_{{ route_number }}_{{ window }}
        {% endfor %}
        {% endfor %}
    FROM (
        SELECT
            calls.* REPLACE (openers.number AS number), openers.variation AS entry_variation,
            epoch_us(calls.event_time) - epoch_us(openers.event_time) AS age, age >= 0 AS is_within
        FROM calls
        JOIN openers USING (unit_id)
    )
    WHERE age < {{ longest_window }}
    GROUP BY number
),
entered AS MATERIALIZED (
    SELECT
        histories.*, unit_id, event_time AS entered_at, variation, opens AS scopes, partition, segment_bits
        {% if events.unit %}
        , assigned_id, members
        {% endif %}
        {% for name in attributes %}
        , attribute_{{ loop.index0 }}
        {% endfor %}
    FROM openers
    JOIN histories USING (number)
),
{{ metrics.measure(events, "entered", "number", flag_key, since, "variations & " ~ bit_of("named") ~ " > 0", is_left_out, lists=true, records=records) }},
entries AS (
    SELECT
        * EXCLUDE (number, variations, has_outcome, has_mismatch),
        has_outcome IS TRUE AS answered,
        has_mismatch IS TRUE AS variation_mismatch
    FROM entered
    LEFT JOIN {{ events.name }} USING (number)
    {% if uses_facts %}
    UNION ALL BY NAME
    -- The fact of any other unit gives the same answer as its events.
    SELECT
        unit_id, window_start AS entered_at, variation, partition,
        {{ scopes_at("window_start") }} AS scopes,
        exposures::INTEGER AS calls,
        failures::INTEGER AS unanswered,
        fallbacks::INTEGER AS fallbacks,
        {{ "coalesce(segment_bits, 0)" if segments.names else "0" }}::UTINYINT AS segment_bits,
        ((epoch_us(last_exposure_at) - epoch_us(window_start)) // 1000000)::INTEGER AS active_seconds,
        fallbacks > 0 AS fallback,
        failures > 0 AS failed,
        false AS cancelled,
        fallbacks + failures = 0 AND {{ has_drifted }} AS route_drift,
        false AS crossover,
        outcomes > 0 AS answered,
        false AS variation_mismatch
        {% for route in routes %}
        {% set number = loop.index0 %}
        {% for window in windows %}
        , 100::UTINYINT * ({{ ran(route, "failures > 0", "fallbacks > 0") }})::UTINYINT AS ran_{{ number }}_{{ window }}
        {% endfor %}
        {% endfor %}
        {% for name in attributes %}
        , attributes[{{ name | literal }}] AS attribute_{{ loop.index0 }}
        {% endfor %}
        {% for column in events.columns %}
        {% set value = "metrics[" ~ column.metric.name | literal ~ "]" %}
        {% if column.metric.per_call %}
        , CASE WHEN {{ value }} IS NOT NULL THEN [{{ value }}] END AS {{ column.name }}
        {% else %}
        , {{ value }} AS {{ column.name }}
        {% endif %}
        {% endfor %}
    FROM {{ closed }}
    ANTI JOIN uncached ON hash(unit_id) = unit_hash
    {% if segments.names %}
    LEFT JOIN (
        -- Facts lack the segments of their first exposure.
        SELECT hash(unit_id) AS member_hash, bit_or({{ segment_bits }}) AS segment_bits
        FROM ({{ all_records }} AND kind = 'exposure' AND event_time = window_start AND {{ is_sampled }})
        GROUP BY ALL
    ) ON hash(unit_id) = member_hash
    {% endif %}
    WHERE clean OR NOT {{ fact_is_excluded }}
    {% endif %}
)
{% for source in sources[1:] %}
, {{ metrics.measure(source, "entries", "unit_id, variation, entered_at", flag_key, since, is_left_out=is_left_out, lists=true) }}
{% endfor %}
SELECT
    entries.* {% if not with_ids %}EXCLUDE (unit_id){% endif %} REPLACE (
        epoch_us(entered_at) AS entered_at
        {% for column in events.columns if not column.metric.per_call %}
        , {{ column.counted }} AS {{ column.name }}
        {% endfor %}
    )
    {% if segments.names %}
    , {{ is_sampled }} AS is_sampled
    {% endif %}
    {% if only and has_outages %}
    , ARRAY(SELECT [epoch_us(since), until] FROM aftermaths) AS aftermaths
    {% endif %}
    {% for source in sources[1:] %}
    {% for column in source.columns %}
    , {{ column.name if column.metric.per_call else column.counted }} AS {{ column.name }}
    {% endfor %}
    {% endfor %}
FROM entries
{% for source in sources[1:] %}
LEFT JOIN {{ source.name }} USING (unit_id, variation, entered_at)
{% endfor %}
