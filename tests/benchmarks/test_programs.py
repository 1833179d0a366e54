"""The benchmarks can be imported, and read, judge and plot their results correctly; `make bench` runs them."""

import importlib
import os
import pkgutil
import signal
from pathlib import Path

import pytest

import benchmarks
from benchmarks.harness.testbed import child_of, cpu_seconds, resident_bytes, running
from benchmarks.harness.watched import readings
from benchmarks.speed.soak import MEASURES, Measure, judge, plot

MODULES = [
    module.name
    for module in pkgutil.walk_packages(benchmarks.__path__, "benchmarks.")
    if not module.name.endswith("__main__")
]


@pytest.mark.parametrize("name", MODULES)
def test_every_module_can_be_imported(name: str) -> None:
    assert importlib.import_module(name).__doc__


def test_reading_measurements_skips_a_truncated_line(tmp_path: Path) -> None:
    file = tmp_path / "readings"
    assert list(readings(file, "loop")) == []
    file.write_text('{"what": "loop", "longest": 1}\n{"what": "threads"}\n{"what": "loop", "longest": 2}\n{"what": "lo')
    assert [each["longest"] for each in readings(file, "loop")] == [1, 2]


def test_cpu_time_and_memory_of_a_process_are_read() -> None:
    assert cpu_seconds(os.getpid()) > 0
    assert resident_bytes(os.getpid()) > 10_000_000
    assert child_of(1) != os.getpid()


def test_a_program_that_has_not_started_yet_is_terminated() -> None:
    with running({}) as programs:
        programs.start("timeit", "import time; time.sleep(5)")
        programs.terminate()
        assert len(programs.wait(exit_codes=[-signal.SIGTERM])) == 1


@pytest.mark.nightly
@pytest.mark.slow
def test_samples_are_plotted(tmp_path: Path) -> None:
    samples = [{"hour": float(hour), **{measure.name: 1.0 for measure in MEASURES}} for hour in range(9)]
    plot(samples, "a soak", tmp_path / "soak.png")
    assert (tmp_path / "soak.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("values", "trend"),
    [
        pytest.param([10, 11, 9, 10, 11, 9], "flat", id="noise"),
        pytest.param([10, 10, 10, 11.5, 11.9, 11.8], "flat", id="a fifth more"),
        pytest.param([10, 10, 10, 13, 13, 13], "grows", id="a third more"),
        pytest.param([0.1, 0.1, 0.1, 1.0, 1.0, 1.0], "flat", id="little, and within the slack"),
        pytest.param([10, 20], "too short to tell", id="too few"),
    ],
)
def test_a_series_is_flat_if_its_second_half_resembles_its_first(values: list[float], trend: str) -> None:
    warm = [{"hour": float(hour), "x": 1_000.0} for hour in range(10)]
    samples = [*warm, *({"hour": 10.0 + place, "x": x} for place, x in enumerate(values))]
    assert judge(samples, Measure("x", "x", slack=1.0, since=10))[-1] == trend


@pytest.mark.parametrize(("peak", "trend"), [(100, "bounded"), (101, "grows")])
def test_the_growth_of_a_sawtooth_series_is_judged_by_its_peaks(peak: float, trend: str) -> None:
    samples = [{"hour": float(hour), "x": x} for hour, x in enumerate([10, 40, 70, peak, 10])]
    assert judge(samples, Measure("x", "x", since=0, limit=100))[-1] == trend
