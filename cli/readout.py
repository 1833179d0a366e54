"""The command `evidence readout`."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from cli.console import JsonOption, output_width, parse_duration_option, print_result, write_output_file
from cli.progress import delayed_progress
from contracts.durations import HOUR, Duration
from contracts.errors import SettingsError
from contracts.times import to_datetime, to_microseconds
from runtime.clock import Clock
from runtime.settings import load

if TYPE_CHECKING:
    from readout.observed import ObservedRelease


def readout(  # noqa: PLR0913, PLR0917 - options
    flag: Annotated[str, typer.Argument(help="The key of the flag.")],
    experiment: Annotated[
        str | None, typer.Option(metavar="KEY", help="Read an earlier experiment of the flag. Default: the newest.")
    ] = None,
    as_json: JsonOption = False,
    html: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the readout as an HTML page.")] = None,
    save: Annotated[Path | None, typer.Option(metavar="FILE", help="Save the statistics behind the readout.")] = None,
    saved: Annotated[
        Path | None, typer.Option("--from", metavar="FILE", help="Recompute the readout from a file that --save wrote.")
    ] = None,
    max_age: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Accept the responder's stored comparison up to this age, such as 6h. Default: read all records.",
        ),
    ] = None,
) -> None:
    """Recommend whether to expand, continue, pause or roll back a release, and show the evidence."""
    from readout.decide.readout import readout as compute  # noqa: PLC0415 - loads DuckDB
    from readout.observe.saved import text_to_save  # noqa: PLC0415

    if saved and experiment:
        raise SettingsError("--from reads the experiment that was saved; leave out --experiment")
    if saved and max_age:
        raise SettingsError("--from reads no lake; leave out --max-age")
    age_limit = parse_duration_option("--max-age", max_age, may_be_zero=True) if max_age else 0
    observed = _read_saved(flag, saved) if saved else read_lake(flag, experiment, age_limit)
    result = compute(observed)
    trace_url = load().trace_url

    if save is not None:
        write_output_file(save, text_to_save(observed))
    if html is not None:
        from readout.observe.release.step_readouts import read_release_readouts  # noqa: PLC0415
        from readout.show.web.page import page  # noqa: PLC0415
        from sinks.storage import open_storage  # noqa: PLC0415

        kept = []
        if result.release and not saved:
            kept = read_release_readouts(open_storage(load().lake), result.release.releases)
        write_output_file(html, page(result, trace_url=trace_url, kept_readouts=kept, compares=experiment is not None))
    if as_json:
        print_result(msgspec.json.encode(result).decode())
    else:
        from rich.console import Console  # noqa: PLC0415

        from readout.show.terminal import render_readout  # noqa: PLC0415

        console = Console(width=output_width())
        console.print(render_readout(result, console.width, trace_url), crop=False)


def read_lake(flag: str, experiment: str | None, max_age: Duration) -> ObservedRelease:
    """Read all records, or only the present if a stored comparison is at most `max_age` old."""
    from operations.readout_jobs.local_flag import local_flag_file  # noqa: PLC0415
    from operations.readout_jobs.reuse import find_comparison  # noqa: PLC0415
    from readout.observe.lake import observe  # noqa: PLC0415
    from readout.observe.refresh import refresh_present  # noqa: PLC0415
    from sinks.allocator import retain_freed_memory  # noqa: PLC0415
    from unit_metrics.tasks.choice import engine_for  # noqa: PLC0415

    retain_freed_memory()
    settings = load()
    local = local_flag_file(settings.flags, settings.lake, flag)
    now = to_datetime(Clock().now())
    stored = None
    if not local.newer:
        stored = find_comparison(settings.lake, flag, now, "inspect", experiment)
    age = to_microseconds(now) - to_microseconds(stored.release.as_of) if stored else 0

    if stored and max_age and age <= max_age:
        observed = refresh_present(settings.lake, stored, now)
    else:
        hint = f"--max-age {max(age, 0) // HOUR + 1}h takes seconds" if stored else ""
        with delayed_progress(hint=hint) as progress:
            engine = engine_for(settings.dask_scheduler)
            observed = observe(
                settings.lake,
                flag,
                now,
                experiment=experiment,
                newer=local.newer,
                open_engine=engine,
                progress=progress,
            )
    return replace(observed, notes=[local.note, *observed.notes]) if local.note else observed


def _read_saved(flag: str, file: Path) -> ObservedRelease:
    from readout.observe.lake import observe_checkpoints  # noqa: PLC0415
    from readout.observe.saved import SavedCheckpoints, read_saved  # noqa: PLC0415

    saved = read_saved(file, flag)
    return observe_checkpoints(load().lake, saved) if isinstance(saved, SavedCheckpoints) else saved
