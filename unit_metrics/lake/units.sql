{% import "lake/metrics.sql" as metrics %}
{% from "lake/open_units.sql" import open_units %}
{% from "lake/steps.sql" import units_with_steps %}
{% set events = sources[0] %}
{% set since = metrics.events_since(flag_key) %}

{# Defines the relation source.name, in which a row is an entry that has any reading, with the metrics of the source. #}
{% macro measure(source, entries) %}
{{ source.name }}_readings AS (
    -- A row is a reading in the window of an entry. Only the first copy of an event counts.
    SELECT
        unit_id, variation, entered_at, event_time, checksum, is_outcome, epoch_us(event_time) - epoch_us(entered_at) AS age
        {% for column in source.columns %}
        , if(coalesce(named, variation) = variation AND {{ metrics.in_window(column) }}, nullif({{ column.name }}, 'NaN'), NULL) AS {{ column.name }}
        {% if column.unreadable_mark %}
        , {{ metrics.in_window(column) }} AND {{ column.name }} IS NOT NULL AND {{ column.name }}_unreadable AS {{ column.name }}_unreadable
        {% endif %}
        {% endfor %}
    -- A window lies within two periods. Without them, each reading would meet its unit's entries of all experiments.
    {% set period = source.window.maximum + EARLINESS %}
    FROM (SELECT *, (epoch_us(event_time) + {{ EARLINESS }}) // {{ period }} AS period FROM ({{ metrics.readings(source, flag_key, since) }}))
    JOIN (SELECT *, epoch_us(entered_at) // {{ period }} + unnest([0, 1]) AS period FROM {{ entries }}) USING (unit_id, period)
    WHERE age >= -{{ EARLINESS }} AND age < {{ source.window.maximum }}
    QUALIFY row_number() OVER (PARTITION BY hash(unit_id, variation, entered_at, copy) ORDER BY arrival, checksum) = 1
),
{{ source.name }} AS (
    SELECT
        unit_id, variation, entered_at, bool_or(is_outcome) AS has_outcome
        {% for column in source.columns %}
        , {{ column.aggregate }} AS {{ column.name }}
        , {{ "bool_or(%s_unreadable)" % column.name if column.unreadable_mark else "false" }} AS {{ column.name }}_unreadable
        {% endfor %}
    FROM {{ source.name }}_readings
    GROUP BY unit_id, variation, entered_at
)
{% endmacro %}

{# Whether a time is in the A/B test of the row's experiment. `otherwise` applies to an experiment without states. #}
{% macro is_in_test(time, otherwise="true") %}
(CASE WHEN false THEN false
{% for experiment in experiments if experiment.tests is not none %}
    WHEN list_contains({{ experiment.versions | texts }}, contract_version) THEN false
    {% for start, end in experiment.tests %}
        OR epoch_us({{ time }}) BETWEEN {{ start }} AND {{ end - 1 }}
    {% endfor %}
{% endfor %}
ELSE {{ otherwise }} END)
{% endmacro %}

{# Whether recomputing a fact from its events could change its values. #}
{% set is_stale %}
(false
{% for column in events.columns %}
    OR {{ "guardrails > 0" if column.metric.reads == "guardrail" else "NOT " ~ metrics.is_carried(column) }}
{% endfor %}
)
{% endset %}
-- A row is a unit of the A/B test in an epoch, in the variation of its first exposure. Nothing that happens after the
-- assignment removes a unit from the test or moves it to another variation.
WITH closed AS NOT MATERIALIZED (
    -- A row is a fact that began in the test.
    SELECT *, window_start >= {{ since }} AS has_events
    FROM facts
    WHERE flag_key = {{ flag_key | literal }} AND {{ is_in_test("window_start") }}
),
late AS MATERIALIZED (
    -- A row is an event that is in no fact, for example because it was late.
    FROM source.unjoined_records
    WHERE flag_key = {{ flag_key | literal }} AND reason <> 'outside_window' AND event_time >= {{ since }}
),
tests(version, since, until) AS (
    -- A row is a version of the flag file with a span of its experiment's test, in µs.
    VALUES (NULL::VARCHAR, 0::BIGINT, 0::BIGINT)
    {% for experiment in experiments %}
    {% for start, end in experiment.tests or () %}
    {% for version in experiment.versions %}, ({{ version | literal }}, {{ start }}, {{ end }}){% endfor %}
    {% endfor %}
    {% endfor %}
),
entering_exposures AS (
    -- A row is a decided exposure in the test that belongs to none of these facts. It was late, or it falls into a window
    -- from before the test, as when a user of the canary or from before a restart returns.
    FROM late
    WHERE kind = 'exposure' AND {{ is_in_test("event_time") }} AND NOT EXISTS (
        FROM closed
        WHERE (closed.unit_id, closed.variation) = (late.unit_id, late.variation)
            AND late.event_time >= window_start AND late.event_time < window_end
    )
    UNION ALL BY NAME
    SELECT * EXCLUDE ("values") REPLACE (map_entries(attributes) AS attributes)
    FROM events
    SEMI JOIN tests AS test
        ON test.version = contract_version AND epoch_us(window_start) < test.since AND epoch_us(event_time) BETWEEN test.since AND test.until - 1
    WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND window_start >= {{ since }}
        AND dt IN ({% for day in days_before_tests %}DATE '{{ day }}', {% endfor %}DATE 'epoch')
),
open_exposures AS NOT MATERIALIZED (
    FROM source.open_events WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure' AND {{ is_in_test("event_time") }}
),
unclosed AS MATERIALIZED (
    -- A row is a window without a fact.
    FROM ({{ open_units("open_exposures", per_experiment=true) }})
    UNION ALL
    FROM ({{ open_units("entering_exposures", per_experiment=true) }})
),
revised AS (
    -- A row is a unit with events that its facts lack, or with requests that may have steps in several facts.
    SELECT unit_id FROM late
    {{ "UNION " ~ units_with_steps(flag_key) if events.step_events }}
    UNION
    SELECT unit_id {{ metrics.flagless_events(events) }}
    {% for column in events.columns if column.unreadable_mark %}
    UNION
    SELECT unit_id FROM events
    WHERE flag_key = {{ flag_key | literal }} AND {{ metrics.is_read(column) }} AND {{ column.is_unreadable(has_maps=true) }}
    {% endfor %}
),
windows AS (
    -- A row is a fact window.
    SELECT
        epoch, unit_id, variation, window_start AS entered_at, state, flags, fallbacks, failures,
        -- A metric may outlast its fact, because of `factWindow`.
        greatest(window_end, least(
            window_start + INTERVAL {{ longest_window }} MICROSECOND,
            coalesce((SELECT watermark FROM manifests WHERE manifests.partition = closed.partition), (SELECT min(watermark) FROM manifests), window_end)
        )) AS known_until,
        attributes, partition, checkpoint, has_events, contract_version, outcomes > 0 AS answered, {{ is_stale }} AS is_stale
        {% for column in events.columns %}
        , {{ metrics.fact_value(column) }} AS cached_{{ column.name }}
        {% endfor %}
    FROM closed
    UNION ALL BY NAME
    SELECT
        epoch, unit_id, variation, window_start AS entered_at, state, flags, fallbacks, failures,
        -- After a move to fewer partitions, the remaining partitions have the units of the removed partitions.
        coalesce(watermark, (SELECT min(watermark) FROM manifests)) AS known_until,
        coalesce(map_from_entries(attributes), MAP {}) AS attributes, partition, true AS has_events, contract_version,
        true AS is_stale
    FROM unclosed
    LEFT JOIN source.contracts USING (contract_version)
),
first_windows AS (
    -- A row is the first window of a unit in an epoch; later windows are not independent of it. Units that should not have
    -- been assigned are left out, which affects all variations alike. A flag without states is always in its test.
    FROM windows
    WHERE {{ is_in_test("entered_at", otherwise="coalesce(state, 'ab') = 'ab' AND NOT list_contains(flags, 'wrong_state')") }}
        AND NOT list_contains({{ skipped_versions | texts }}, contract_version)
        AND NOT list_has_any(flags, ['excluded_unit', 'assignment_unit_mismatch'])
        {% for experiment in experiments if experiment.is_excluded %}
        AND (list_contains({{ experiment.versions | texts }}, contract_version) AND ({{ experiment.is_excluded }})) IS NOT TRUE
        {% endfor %}
    QUALIFY row_number() OVER (PARTITION BY epoch, unit_id ORDER BY entered_at, variation, checkpoint) = 1
),
uncached AS (
    -- A row is a window whose metrics are computed from events. Other windows take their metrics from their fact.
    SELECT DISTINCT unit_id, variation, entered_at FROM first_windows WHERE has_events AND (is_stale OR unit_id IN (FROM revised))
),
{{ measure(events, "uncached") }}
{% for source in sources[1:] %}
,
{{ source.name }}_entries AS (
    -- A row is a unit whose rows this source reads, with its first window.
    {% if source.unit %}
    WITH named AS (
        -- The attribute may be missing until a later exposure, as when a customer logs in.
        SELECT unit_id, arg_min(source.value_of(attributes, {{ source.unit | literal }}), event_time) AS other_id
        FROM source.records
        WHERE flag_key = {{ flag_key | literal }} AND kind = 'exposure'
        GROUP BY unit_id
    ),
    identified AS (
        SELECT epoch, unit_id AS assigned_id, coalesce(attributes[{{ source.unit | literal }}], other_id) AS other_id, variation, entered_at
        FROM first_windows
        LEFT JOIN named USING (unit_id)
    )
    SELECT epoch, assigned_id, other_id AS unit_id, variation, entered_at
    FROM identified
    WHERE other_id IS NOT NULL
    QUALIFY row_number() OVER (PARTITION BY epoch, other_id ORDER BY entered_at, assigned_id) = 1
    {% else %}
    SELECT epoch, unit_id AS assigned_id, unit_id, variation, entered_at FROM first_windows
    {% endif %}
),
{{ measure(source, source.name ~ "_entries") }},
{{ source.name }}_values AS (
    SELECT epoch, assigned_id AS unit_id, true AS is_in_{{ source.name }} {% for column in source.columns %}, {{ column.name }}, {{ column.name }}_unreadable{% endfor %}

    FROM {{ source.name }}_entries
    LEFT JOIN {{ source.name }} USING (unit_id, variation, entered_at)
)
{% endfor %}
,
measured AS (
    -- A row is a first window with the aggregate of each metric.
    SELECT
        * {% if events.columns %}REPLACE (
            {% for column in events.columns %}
            CASE WHEN has_outcome IS NULL THEN cached_{{ column.name }} ELSE {{ column.name }} END AS {{ column.name }}{{ "," if not loop.last }}
            {% endfor %}
        ){% endif %}

    FROM first_windows
    LEFT JOIN {{ events.name }} USING (unit_id, variation, entered_at)
    {% for source in sources[1:] %}
    LEFT JOIN {{ source.name }}_values USING (epoch, unit_id)
    {% endfor %}
)
SELECT
    epoch,
    unit_id,
    variation,
    entered_at AS window_start,
    coalesce(answered OR has_outcome, false) AS answered,
    {% for column, source in columns %}
    -- A unit has a value once the metric's own (minimum) window has ended, because early outcomes are a biased sample.
    CASE
        WHEN entered_at + INTERVAL {{ column.metric.window.minimum }} MICROSECOND
        {% if source.table %}
            <= (SELECT max(event_time) FROM {{ source.table }} WHERE event_time <= now())  -- it may be from last night
        {% else %}
            <= known_until AND (has_events {% if not column.is_by_unit %} OR {{ metrics.is_carried(column) }}{% endif %})
        {% endif %}
        {% if source.unit %}
            AND is_in_{{ source.name }}
        {% endif %}
        THEN coalesce({{ column.counted }}, if({{ column.name }}_unreadable, NULL, {{ "NULL" if column.metric.missing is none else column.metric.missing }}))
    END AS {{ column.title | quoted }},
    {% endfor %}
    fallbacks > 0 AS fallback,
    failures > 0 AS failed,
    list_contains(flags, 'route_drift') AS route_drift,
    list_contains(flags, 'crossover') AS crossover,
    list_contains(flags, 'variation_mismatch') AS variation_mismatch,
    attributes,
    partition,
    checkpoint,
    known_until,
    experiment_key
FROM measured
LEFT JOIN (SELECT contract_version, experiment_key FROM source.contracts) USING (contract_version)
