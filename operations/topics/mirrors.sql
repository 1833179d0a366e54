-- Finds the records of new topics that the lake has read before, at other offsets.
--
-- `arrived` has the valid events in the new topics and `rejected` the other records. `known` has the events of the lake,
-- and `refused` its refused records. A column that a file of an older format lacks matches any value.

CREATE MACRO agrees(stored, arriving) AS stored IS NULL OR stored IS NOT DISTINCT FROM arriving;
CREATE MACRO sorted_entries(entries) AS coalesce(list_sort(map_entries(entries)), []);

-- A row is a valid event that the lake has.
CREATE VIEW known_events AS
SELECT topic, "partition", "offset"
FROM arrived
SEMI JOIN known
    ON known.unit_id = arrived.unit_id
    AND known.event_time = arrived.event_time
    AND known.kind = arrived.kind
    AND coalesce(known.flag_key, '') = arrived.flag_key
    AND coalesce(
        -- Without an ID and a timestamp, an event's checksum depends on its position, which a mirror does not keep.
        if(arrived.event_id IS NULL AND arrived.event_time = arrived.record_time, NULL, known.checksum = arrived.checksum),
        agrees(known.event, arrived.event)
        AND agrees(known.variation, arrived.variation)
        AND agrees(known.guardrail, arrived.guardrail)
        AND (known.kind <> 'exposure' OR agrees(known.trace_id, arrived.trace_id))
        AND (agrees(known.event_id, arrived.event_id) OR contains(known.event_id, 'forgotten-'))
        AND (known."values" IS NULL OR sorted_entries(known."values") = sorted_entries(arrived."values"))
    );

-- A row is an invalid record that the lake has refused, matched by event time or by record time. The lake does not store
-- the content of refused records, so each of its rows may match only one record.
CREATE MACRO known_refusals(by_event_time) AS TABLE
WITH counted AS (
    SELECT kind, reason, coalesce(unit_id, '') AS unit_id, if(by_event_time, event_time, record_time) AS time, count(*) AS n
    FROM refused
    GROUP BY ALL
)
SELECT topic, "partition", "offset"
FROM (SELECT *, if(by_event_time, event_time, record_time) AS time FROM rejected)
JOIN counted USING (kind, reason, unit_id, time)
QUALIFY row_number() OVER (PARTITION BY kind, reason, unit_id, time ORDER BY "offset") <= n;

-- A row is a range of offsets to skip: the records above, and the records that the lake has `deleted`.
CREATE VIEW mirrored AS
WITH numbered AS (
    SELECT *, "offset" - row_number() OVER (PARTITION BY topic, "partition" ORDER BY "offset") AS run
    FROM (FROM known_events UNION FROM known_refusals(true) UNION FROM known_refusals(false) UNION FROM deleted)
)
SELECT topic, "partition", min("offset") AS first_offset, max("offset") + 1 AS next_offset
FROM numbered
GROUP BY topic, "partition", run
ORDER BY ALL;
