"""Runs two workers under steady traffic whose event time runs faster than the clock, and checks what stays flat.

python -m benchmarks.speed.soak [--units 1000000] [--hours 96] [--minutes 10]

`--units` are open at a time once the first windows have closed. Each has 2.2 events; `--hours` of event time are
published in `--minutes`. At the end all facts are compared with those that a DuckDB script computes. Exits 1 if
something grows or a fact is wrong. The plots go to build/soak.png.
"""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final, Literal

import matplotlib as mpl

from benchmarks.harness.batch import different_facts
from benchmarks.harness.testbed import ROOT, Run, Testbed, child_of, resident_bytes, start_testbed
from benchmarks.harness.watched import readings
from benchmarks.workloads.stream import PLAIN, Stream
from operations.publishing import SyntheticMessage
from sinks.committing.archives import MAX_INLINE_ENTRIES
from sinks.committing.lineage import lineages
from sinks.committing.manifest import Manifest
from sinks.storage import LocalStorage
from tests.support.waiting import until

Sample = dict[str, float]

OPEN_HOURS: Final = 25  # window and lateness
SETTINGS: Final = {"EVIDENCE_CHECKPOINT_INTERVAL": "5s", "EVIDENCE_CLOSE_INTERVAL": "10s"}
SAMPLES: Final = 300
TIMEOUT_S: Final = 900.0  # for the events that are left when publishing ends

CLOSING_SINCE: Final = 36.0  # hours of event time: the first windows have closed, and their segments are deleted
AGEING_SINCE: Final = 76.0  # 3 windows, 2 latenesses and a margin: the first residue is deleted
TOLERANCE: Final = 1.2

PARTITIONS: Final = 4
FILES_LIMIT: Final = PARTITIONS * 100  # see `merge_plan`
MANIFEST_LIMIT_KB: Final = (
    PARTITIONS * 0.2 * (MAX_INLINE_ENTRIES["files"] + MAX_INLINE_ENTRIES["closes"])
)  # then entries move to archives

Trend = Literal["flat", "bounded", "grows", "too short to tell"]


@dataclass(frozen=True, slots=True)
class Measure:
    """A measure that must not grow after `since` hours of event time.

    It is flat if the median of the second half is at most 1.2 times that of the first half, or at most `slack` above.
    """

    name: str
    label: str
    slack: float = 0
    since: float = CLOSING_SINCE
    limit: float | None = None
    """For a sawtooth, whose halves differ by chance: the peak that it is designed to stay below."""


MEASURES: Final = (
    Measure("worker_0", "memory of worker 1, MB", slack=50),
    Measure("worker_1", "memory of worker 2, MB", slack=50),
    Measure("segments", "segment files", limit=FILES_LIMIT),
    Measure("segment_mb", "segments, MB", slack=1),
    Measure("residue_files", "residue files", since=AGEING_SINCE, limit=FILES_LIMIT),
    Measure("residue_mb", "residue, MB", slack=1, since=AGEING_SINCE),
    Measure("manifest_kb", "newest manifests, KB", limit=MANIFEST_LIMIT_KB),
    Measure("close_s", "a close, s", slack=0.1),
    Measure("checkpoint_s", "a checkpoint, s", slack=0.1),
    Measure("lag_s", "consumer lag, s", slack=5),
)


def main() -> None:
    """Run the soak with the options of the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.soak", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--units", type=int, default=1_000_000, help="units that are open at a time")
    parser.add_argument("--hours", type=float, default=96, help="hours of event time; windows last 24")
    parser.add_argument("--minutes", type=float, default=10, help="how long publishing takes")
    parser.add_argument("--picture", type=Path, default=ROOT / "build" / "soak.png", help="where the plots go")
    options = parser.parse_args()
    stream = Stream(PLAIN, int(options.units / OPEN_HOURS * options.hours * 2.2), hours=options.hours)
    with start_testbed() as testbed:
        samples, wrong = _soak(testbed, stream, options.hours, options.minutes * 60)
    title = f"{options.units:,} open units, {options.hours:g} h in {options.minutes:g} min, {stream.count:,} events"
    plot(samples, title, options.picture)
    print(f"{title}\n\n| | first half | second half | |\n|---|---:|---:|---|")
    verdicts = [judge(samples, measure) for measure in MEASURES]
    for measure, (first, second, trend) in zip(MEASURES, verdicts, strict=True):
        limit = "" if measure.limit is None else f", limit {measure.limit:g}"
        print(f"| {measure.label}, from hour {measure.since:g} | {first:,.2f} | {second:,.2f} | {trend}{limit} |")
    print(f"\n{samples[-1]['facts']:,.0f} facts{''.join(f'{chr(10)}wrong: {fact}' for fact in wrong)}")
    sys.exit(bool(wrong) or any(trend == "grows" for *_, trend in verdicts))


def _soak(testbed: Testbed, stream: Stream, hours: float, seconds: float) -> tuple[list[Sample], list[object]]:
    """Return the samples, and some of the facts that are wrong."""
    settings = testbed.prepare("soak", stream, (), partitions=PARTITIONS)
    samples: list[Sample] = []
    published = 0

    def paced() -> Iterator[SyntheticMessage]:
        nonlocal published
        began = time.monotonic()
        for message in stream.messages(time.time_ns() // 1_000_000):
            if published % 100 == 0:
                time.sleep(max(0.0, began + published / stream.count * seconds - time.monotonic()))
            yield message
            published += 1

    with testbed.run(settings | SETTINGS) as run, testbed.run(settings) as batch, ThreadPoolExecutor(1) as thread:
        for _ in range(2):
            run.start_worker()
        until(lambda: "continuing from checkpoint" in run.log(1), 60, "two workers at work")
        publishing, since = thread.submit(testbed.publish, "soak", paced()), time.time()
        while not publishing.done() or samples[-1]["passed"] < published:
            time.sleep(max(seconds / SAMPLES, 0.5))
            made, since = sample(run, since), time.time()
            made["hour"] = published / stream.count * hours
            made["lag_s"] = (published - made["passed"]) / stream.count * seconds
            samples.append(made)
        publishing.result()
        run.terminate()
        for number, usage in enumerate(run.wait(), 1):
            print(f"worker {number}: {usage}", file=sys.stderr)
        for _ in testbed.write_files("soak", stream.messages(0)):
            pass
        watermark = min(manifest.closed_through or 0 for manifest in manifests(run.lake))
        facts = batch.home / "facts.parquet"
        files = f"{testbed.home}/soak-"
        batch.start("benchmarks.harness.batch", settings["EVIDENCE_FLAGS"], files, str(watermark), str(facts))
        batch.wait()
        return samples, [*different_facts(run.lake, facts, watermark)]


def manifests(lake: Path) -> list[Manifest]:
    """Return the newest manifest of each partition."""
    return [manifest for each in lineages(LocalStorage(lake)) if (manifest := each.newest()) is not None]


def sample(run: Run, since: float) -> Sample:
    """Take one sample; it covers the checkpoints after `since`, in seconds since the epoch."""
    newest = manifests(run.lake)
    segments = [each for manifest in newest for each in manifest.segments]
    residue = [each for manifest in newest for each in manifest.residue]
    values: Sample = {
        "passed": sum(topic.next_offset for manifest in newest for topic in manifest.topics.values()),
        "facts": sum(manifest.totals.get("facts", 0) for manifest in newest),
        "segments": len(segments),
        "segment_mb": sum(each.size for each in segments) / 1e6,
        "residue_files": len(residue),
        "residue_mb": sum(each.size for each in residue) / 1e6,
        "manifest_kb": sum(len(manifest.to_bytes()) for manifest in newest) / 1e3,
    }
    done = []
    for number, process in enumerate(run.processes):
        values[f"worker_{number}"] = resident_bytes(child_of(process.pid) or process.pid) / 1e6
        done += [each for each in readings(run.readings(number), "checkpoint") if each["at"] > since]
    for name, closed in (("close_s", True), ("checkpoint_s", False)):
        if durations := [each["seconds"] for each in done if each["closed"] is closed]:
            values[name] = median(durations)
    return values


def judge(samples: Sequence[Sample], measure: Measure) -> tuple[float, float, Trend]:
    """Return the medians of both halves after `measure.since`, and the trend."""
    known = [each for each in samples if each["hour"] >= measure.since and measure.name in each]
    if len(known) < 4:
        return 0, 0, "too short to tell"
    middle = (known[0]["hour"] + known[-1]["hour"]) / 2
    first = median(each[measure.name] for each in known if each["hour"] <= middle)
    second = median(each[measure.name] for each in known if each["hour"] >= middle)

    if measure.limit is not None:
        peak = max(each[measure.name] for each in known)
        return first, second, "bounded" if peak <= measure.limit else "grows"
    is_flat = second <= max(first * TOLERANCE, first + measure.slack)
    return first, second, "flat" if is_flat else "grows"


def plot(samples: Sequence[Sample], title: str, path: Path) -> None:
    """Write a PNG; dotted lines mark from which hour on each measure must be flat."""
    mpl.use("agg")
    from matplotlib import pyplot as plt  # noqa: PLC0415 -- after the backend is chosen

    figure, axes = plt.subplots(2, 5, figsize=(15, 5.6), layout="constrained")
    figure.suptitle(f"{title}; by hours of event time", fontsize=10)
    for axis, measure in zip(axes.flat, MEASURES, strict=True):
        known = [each for each in samples if measure.name in each]
        axis.plot([each["hour"] for each in known], [each[measure.name] for each in known], linewidth=1)
        if measure.since < samples[-1]["hour"]:
            axis.axvline(measure.since, linestyle=":", color="grey", linewidth=0.8)
        axis.set_title(measure.label, fontsize=9)
        axis.set_ylim(bottom=0)
        axis.tick_params(labelsize=8)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=70)
    plt.close(figure)


if __name__ == "__main__":
    main()
