-- A row is a span of the test.
CREATE TEMP TABLE spans AS
SELECT unnest($spans::STRUCT(since BIGINT, until BIGINT)[], recursive := true);

-- A row is a metric of events. `attribute` names its unit, if that is not the assigned unit.
CREATE TEMP TABLE metrics AS
SELECT unnest($metrics::STRUCT(
    kind TEXT, event TEXT, reads_flagless BOOL, attribute TEXT, per_call BOOL, min_age BIGINT, max_age BIGINT
)[], recursive := true);

-- A row is an exposure of a unit with a dead letter. That unit may be an attribute, such as a customer.
CREATE TEMP TABLE exposures AS
SELECT attribute, if(attribute IS NULL, unit_id, source.value_of(attributes, attribute)) AS unit, variation,
    epoch_us(event_time) AS time, window_start IS NULL AS is_late, {is_excluded} AS is_excluded
FROM source.records, (SELECT attribute FROM metrics UNION SELECT NULL)
WHERE flag_key = $flag_key AND kind = 'exposure' AND unit IN (SELECT unit_id FROM unresolved WHERE NOT is_unread);

-- A row is such a unit in the test, with the variation that it met first, and its next call or the next experiment.
CREATE TEMP TABLE entries AS
SELECT entry.*, least(min(later.time), $next_experiment) AS followed_until
FROM (
    SELECT attribute, unit, arg_min(variation, (time, variation)) AS met, min(time) AS first_call, max(time) AS last_call
    FROM exposures JOIN spans ON time >= since AND time < until
    WHERE NOT is_excluded
    GROUP BY ALL
) AS entry
LEFT JOIN exposures AS later ON later.unit = entry.unit AND later.attribute IS NOT DISTINCT FROM entry.attribute AND time > last_call
GROUP BY ALL;
