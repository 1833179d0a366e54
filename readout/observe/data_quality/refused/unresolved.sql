-- A row is a dead letter of no other known flag, unless the lake has read its replay. `why` is its waiver's. Times are in µs.
CREATE TEMP TABLE unresolved AS
WITH letters AS (
    -- Only an exposure or a guardrail event in the outcomes topic is rejected for a field that outcomes lack.
    SELECT *, coalesce(reason = 'schema_violation' AND field NOT IN $outcome_fields::TEXT[], false) AS is_other_kind
    FROM ({refused}) LEFT JOIN source.logs USING (generation, topic, partition)
    UNION ALL BY NAME
    -- These are valid, but have no exposure, or came late in a format that cannot count late records.
    -- A slow clock dates an outcome a little before its exposure. The metrics' check of early events judges those, but it
    -- sees no findings and no unusable answers.
    SELECT generation, topic, partition, "offset", reason, 'close' AS stage, flag_key, variation, unit_id, event_time, is_dead_letter,
        if(kind = 'outcome' AND event NOT IN $call_outcomes::TEXT[], $minute, $earliness) AS allowed_earliness
    FROM unjoined
    WHERE flag_key = $flag_key AND (reason = 'no_exposure' OR (reason = 'late' AND kind IS NULL))
),
spellings AS (
    -- A row is a text in lower case that stands for one variation: its name, or the value that it serves.
    SELECT unnest($spellings::STRUCT(spelling TEXT, spelt_variation TEXT)[], recursive := true)
)
SELECT letter.*, why,
    lower(trim(flag_key)) IS NOT DISTINCT FROM lower($flag_key) AS names_flag,
    if(variation IN $variations::TEXT[], variation, spelt_variation) AS named, -- NULL if it names none of the variations
    coalesce($has_chosen_metrics AND kind = 'outcome' AND NOT is_other_kind AND event NOT IN $read_outcomes::TEXT[], false) AS is_unread,
    -- A time in the future does not say when the event happened, so such a record is undated too.
    event_time IS NULL OR reason = 'future_timestamp' AS is_undated,
    epoch_us(if(is_undated, record_time, event_time)) AS time,
    list_bool_or([time >= span.since AND time < span.until FOR span IN $spans::STRUCT(since BIGINT, until BIGINT)[]]) AS is_in_spans,
    concat(letter.topic, '/', letter.partition, '/', "offset", '@' || nullif(letter.generation, 1)) AS position,
    -- A valid copy has the same key. An ID that was made of a number has a hash of the content, so the key has only the number.
    CASE
        WHEN event_id = source.sent_id(event_id) THEN 'id ' || event_id
        WHEN $is_import AND is_undated THEN 'import ' || coalesce(source.sent_id(event_id), '')
        ELSE 'time ' || epoch_us(event_time) || coalesce(' ' || source.sent_id(event_id), '')
    END AS key
FROM letters AS letter
LEFT JOIN spellings ON spelling = lower(trim(variation))
LEFT JOIN settled ON (settled.generation, settled.topic, settled.partition, block)
    = (letter.generation, letter.topic, letter.partition, "offset" // $block_size)
    AND (bits >> ("offset" % $block_size)::UBIGINT) & 1 = 1
WHERE bits IS NULL OR why IS NOT NULL;
