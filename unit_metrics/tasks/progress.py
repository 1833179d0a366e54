"""Reports how far a long read has come."""

from collections.abc import Callable, Iterable, Iterator

Progress = Callable[[str, float | None], None]
"""Takes the name of the current step, and the share of it that is done if that is known."""


def no_progress(step: str, share: float | None) -> None:
    """Report nothing."""


def report_each[Result](results: Iterable[Result], count: int, progress: Progress, step: str) -> Iterator[Result]:
    """Yield the results of a step, of which there are `count`, and report the share that has finished."""
    progress(step, 0 if count > 1 else None)
    for finished, result in enumerate(results, 1):
        progress(step, finished / count)
        yield result
