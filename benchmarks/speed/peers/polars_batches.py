"""Micro-batches: confluent-kafka reads the bytes, Polars does the JSON, the join and the Parquet files.

The JSON reader converts types without checks: it accepts a number in a string, and one line that is not JSON fails its
batch. Events are in memory until their window closes.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import polars as pl

from benchmarks.speed.peers.arguments import COLUMNS, KINDS, LATENCY_WINDOW, LATENESS, WINDOW, Arguments
from benchmarks.speed.peers.topics import Place, Topics

AT_A_TIME: Final = 10_000  # messages a call
EVENTS_A_BATCH: Final = 200_000
UNIT: Final = ["flagKey", "unitId"]

_COMMON: Final = {"event": pl.String, "flagKey": pl.String, "unitId": pl.String, "variation": pl.String}
SCHEMAS: Final = {
    "exposures": {
        **_COMMON,
        "timestamp": pl.String,
        "assignmentUnit": pl.String,
        "modelRoute": pl.String,
        "promptVersion": pl.String,
        "retrievalProfile": pl.String,
        "fallbackUsed": pl.Boolean,
    },
    "outcomes": {
        **_COMMON,
        "timestamp": pl.String,
        "resolvedWithoutEscalation": pl.Boolean,
        "humanCorrection": pl.Boolean,
        "latencyMs": pl.Float64,
        "estimatedCost": pl.Float64,
    },
    "guardrails": {
        **_COMMON,
        "timestamp": pl.String,
        "guardrail": pl.String,
        "value": pl.Float64,
        "severity": pl.String,
        "confirmed": pl.Boolean,
    },
}


def parse(kind: str, messages: list[tuple[int, bytes]]) -> pl.DataFrame:
    """Return the events as columns, with their times and partitions."""
    lines = b"\n".join(value for _, value in messages)
    frame = pl.read_ndjson(lines, schema=SCHEMAS[kind]) if lines else pl.DataFrame(schema=SCHEMAS[kind])
    time = pl.col("timestamp").str.to_datetime("%Y-%m-%dT%H:%M:%S%.fZ", time_unit="us", time_zone="UTC").alias("time")
    partition = pl.Series("partition", [partition for partition, _ in messages], pl.Int32)
    return frame.with_columns(time, partition).drop("timestamp")


def facts(opened: pl.DataFrame, events: dict[str, pl.DataFrame]) -> pl.DataFrame:
    """Return the facts of the units in `opened`; `events` has all their events, without duplicates."""
    window = pl.col("time").is_between(
        "window_start", pl.col("window_start") + pl.duration(microseconds=WINDOW), "left"
    )
    exposed = (
        events["exposures"]
        .group_by(UNIT)
        .agg(pl.len().alias("exposures"), pl.col("fallbackUsed").sum().alias("fallbacks"))
    )
    outcomes = events["outcomes"].join(opened, on=UNIT, suffix="_exposed").filter(window).sort("time")
    own = pl.col("variation") == pl.col("variation_exposed")
    timely = pl.col("time") < pl.col("window_start") + pl.duration(microseconds=LATENCY_WINDOW)
    measured = outcomes.group_by(UNIT, maintain_order=True).agg(
        pl.len().alias("outcomes"),
        (~own).any().alias("mismatched"),
        pl.col("resolvedWithoutEscalation").filter(own).last().cast(pl.Float64).alias("resolved"),
        pl.col("humanCorrection").filter(own).max().cast(pl.Float64).alias("human_correction"),
        pl.col("latencyMs").filter(own & timely).max().alias("latency"),
        pl.when(own.any()).then(pl.col("estimatedCost").filter(own).sum()).alias("cost"),
    )
    guarded = events["guardrails"].join(opened, on=UNIT).filter(window).group_by(UNIT).agg(pl.len().alias("guardrails"))
    joined = (
        opened.join(exposed, on=UNIT)
        .join(measured, on=UNIT, how="left")
        .join(guarded, on=UNIT, how="left")
        .with_columns(
            pl.col("outcomes", "guardrails").fill_null(0),
            ((pl.col("fallbacks") == 0) & ~pl.col("mismatched").fill_null(value=False)).alias("clean"),
        )
    )
    return joined.rename({"flagKey": "flag_key", "unitId": "unit_id"}).select(COLUMNS)


def close(open_events: dict[str, pl.DataFrame], watermark: datetime) -> pl.DataFrame:
    """Remove the units whose windows have ended from `open_events`, and return their facts."""
    through = watermark - timedelta(microseconds=WINDOW + LATENESS)
    opened = (
        open_events["exposures"]
        .group_by(UNIT)
        .agg(pl.col("variation").sort_by("time").first(), pl.col("time").min().alias("window_start"))
        .filter(pl.col("window_start") <= through)
    )
    due = {kind: frame.join(opened, on=UNIT, how="semi").unique() for kind, frame in open_events.items()}
    for kind, frame in open_events.items():
        open_events[kind] = frame.join(opened, on=UNIT, how="anti")
    return facts(opened, due)


def main() -> None:
    """Read the topics to their ends batch by batch, and write the facts of all windows."""
    arguments = Arguments.read()
    topics = Topics(arguments)
    open_events = {kind: parse(kind, []).drop("partition") for kind in KINDS}
    latest: dict[Place, datetime] = {}
    closed = []
    while not topics.ended:
        batch: dict[str, list[tuple[int, bytes]]] = {kind: [] for kind in KINDS}
        while sum(map(len, batch.values())) < EVENTS_A_BATCH and not topics.ended:
            for (kind, partition), value in topics.read(AT_A_TIME):
                batch[kind].append((partition, value))
        for kind, messages in batch.items():
            events = parse(kind, messages)
            for partition, time in events.group_by("partition").agg(pl.col("time").max()).iter_rows():
                latest[kind, partition] = max(time, latest.get((kind, partition), time))
            open_events[kind] = pl.concat([open_events[kind], events.drop("partition")])
        watermark = topics.watermark(latest)
        if watermark is not None:
            closed.append(close(open_events, watermark))
    closed.append(close(open_events, datetime(2100, 1, 1, tzinfo=UTC)))
    pl.concat(closed).write_parquet(Path(arguments.facts), compression="zstd")


if __name__ == "__main__":
    main()
