"""The command group `evidence release`."""

import typer

from cli.release import files, reports, steps

release_app = typer.Typer(
    name="release",
    add_completion=False,
    no_args_is_help=True,
    help="Take the steps of a release plan. The commands record approvals in the lake; evidence respond applies them.",
)

for _command in (reports.status, reports.history, reports.wait):
    release_app.command()(_command)
for _step in (steps.advance, steps.exclude, steps.stop, steps.adopt, steps.finish):
    release_app.command()(_step)
release_app.command("next")(files.next_release)
release_app.command()(files.freeze)
