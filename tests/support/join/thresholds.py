"""Shrinks the sizes at which the worker changes its ways, so that streams of a few rows cross them all."""

import random

import pytest

from pipeline.join import close, parts, selection
from pipeline.validate import event_batch, fast_reader, spellings
from pipeline.write import segment_plans, staging
from sinks.committing import archives
from sinks.formats import flag_groups, flag_tags, parquet, segments
from sinks.maintenance import compaction, forgetting, generations, retention
from unit_metrics.lake import batches, segment_rows

SMALL = (
    (fast_reader, "_MAX_VALUES", (1, 2)),
    (fast_reader, "_MAX_METRICS", (0, 1)),
    (spellings, "_MAX_SPELLINGS", (0, 1)),
    (spellings, "_MAX_FIELDS", (1, 2)),
    (event_batch, "_MAX_COMBINATIONS", (1, 3)),
    (segments, "_BATCH_ROWS", (1, 2, 5)),
    (segments, "_BATCH_BYTES", (1, 2_000)),
    (segments, "_RANGE_ROWS", (1, 3)),
    (segment_rows, "_MAX_SMALL_BYTES", (0, 15_000)),
    (batches, "BATCH_ROWS", (1, 4)),
    (segment_plans, "_SIZE_CLASSES", ({3: 2, 8: 2, 20: 2}, {5: 3, 1_000: 2})),
    (segments, "_SORTED_BATCH_ROWS", (1, 3)),
    (segment_plans, "_MIN_SORTED_ROWS", (1, 6)),
    (staging, "_SORTED_ROWS", (4, 30)),
    (segment_plans, "_MAX_MERGED_ROWS", (5, 40)),
    (staging, "_CHUNK_ROWS", (1, 3)),
    (staging, "_WAITING_BYTES", (0, 3_000)),
    (staging, "PART_EVENTS", (1, 5)),
    (parts, "PART_EVENTS", (3, 20)),
    (selection, "_SELECT_ALL_RATIO", (0, 1, 1_000)),
    (close, "_PIECE_BYTES", (1, 2_000)),
    (
        archives,
        "MAX_INLINE_ENTRIES",
        (dict.fromkeys(archives.MAX_INLINE_ENTRIES, 1), dict.fromkeys(archives.MAX_INLINE_ENTRIES, 3)),
    ),
    (archives, "_MAX_ABSORBED_ROWS", (1, 4)),
    (parquet, "ROW_GROUP_ROWS", (1, 3)),
    (parquet, "_MIN_GROUP_ROWS", (1, 2)),
    (parquet, "_MIN_ROWS_PER_UNIT", (1, 2)),
    (flag_tags, "_MAX_TAGS", (0, 1)),
    (compaction, "ROW_GROUP_ROWS", (1, 3)),
    (compaction, "TARGET_BYTES", (15_000, 40_000)),
    (compaction, "_MAX_ROUND_BYTES", (1, 30_000)),
    (compaction, "_MAX_ROUND_FILES", (1, 5)),
    (retention, "_MAX_ROUND_ROWS", (1, 5)),
    (generations, "_CHUNK_ROWS", (1, 7)),
    (generations, "_CHUNK_BYTES", (1, 3_000)),
    (forgetting, "_PIECE_BYTES", (1, 500)),
    (flag_groups, "LARGE_IN_SEGMENTS", (1, 3)),
    (flag_groups, "LARGE_IN_TABLES", (1, 3)),
)
"""Each threshold, with small values for it."""


def shrink(rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give most thresholds a small value; which ones, and which values, is random."""
    for module, name, values in SMALL:
        if rng.random() < 0.8:
            monkeypatch.setattr(module, name, rng.choice(values))
