"""The commands that rewrite a flag file: `evidence release next` and `freeze`."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Literal

import typer

from cli.console import print_result, print_safely
from cli.release import session
from cli.release.session import FlagArgument, local_file, open_desk
from contracts.durations import DAY, format_duration
from contracts.errors import SettingsError
from contracts.releases.plan import ReleaseGoal, StepKind
from contracts.releases.planned_flags import DEFAULT_FINISH_AFTER, PlannedFlag, describe_route
from operations.new_flag_file import save_flag_file
from readout.decide.explain.release_steps import command
from readout.decide.release.ending import routes_to_keep
from readout.decide.release.retired import describe_removable
from readout.observe.release.checks import read_check
from responder.release.approvals import (
    StepNotPossible,
)
from responder.release.next_file import NextRelease, next_flag_file

PrintOption = Annotated[bool, typer.Option("--print", help="Print the new flag file, and write nothing.")]


def next_release(  # noqa: PLR0913 - the options of the command
    flag: FlagArgument,
    *,
    candidate: Annotated[str | None, typer.Option(metavar="MODEL", help="The next candidate's model.")] = None,
    prompt: Annotated[str | None, typer.Option(metavar="VERSION", help="Its prompt version.")] = None,
    retrieval: Annotated[str | None, typer.Option(metavar="PROFILE", help="Its retrieval profile.")] = None,
    name: Annotated[
        str | None, typer.Option(help="Its name in the flag service. Default: such as v3 after v2.")
    ] = None,
    key: Annotated[str | None, typer.Option(help="The experiment key. Default: the last key, with a number.")] = None,
    goal: Annotated[ReleaseGoal | None, typer.Option(help="With as_good, no gain is needed.")] = None,
    test: Annotated[str | None, typer.Option(metavar="DURATION", help="The length of the A/B test, or none.")] = None,
    at_deadline: Annotated[
        Literal["keep_control", "expand"] | None, typer.Option(help="What becomes of an undecided candidate.")
    ] = None,
    only_print: PrintOption = False,
) -> None:
    """Rewrite the flag file for the next release: the winner is control, and the candidate is a new variation.

    The candidate has the winner's route, and the plan stays as it is, apart from what you name.
    After a release without a test, the last test comes back.
    """
    named = {"modelRoute": candidate, "promptVersion": prompt, "retrievalProfile": retrieval}
    route = {field: value for field, value in named.items() if value}
    if not route:
        raise SettingsError("say what the next candidate runs, with --candidate MODEL, --prompt or --retrieval")
    desk = open_desk(flag)
    planned = desk.read()
    local = local_file(flag)
    if local is None or local.plan is None:
        raise SettingsError(f"EVIDENCE_FLAGS has no file with a release plan for {flag}; run this where that file is")
    if local.experiment_key != planned.file.experiment_key:
        problem = f"{local.file} has the release {local.experiment_key}, but workers use {planned.file.experiment_key}"
        raise StepNotPossible(f"{problem}; deploy that file, or restore it")

    plan = {field: value for field, value in {"goal": goal, "test": test, "atDeadline": at_deadline}.items() if value}
    before = PlannedFlag(local, planned.records)
    after = PlannedFlag(next_flag_file(before, NextRelease(route, name, key, plan)))
    if only_print:
        print_result(after.file.text.rstrip("\n"))
        return
    save_flag_file(after.file, overwrite=True)
    audiences = read_check(desk.storage, flag).audiences
    kept = routes_to_keep(before, audiences)
    removable = describe_removable(PlannedFlag(after.file, planned.records), kept, session.now())
    for line in [*_describe_next_release(after), *kept.values(), *removable]:
        print_safely(line)


def freeze(
    flag: FlagArgument,
    *,
    only_print: PrintOption = False,
) -> None:
    """Replace the plan in the flag file by the states, the split and the exclusions that its steps have set."""
    planned = open_desk(flag).read()
    if only_print:
        print_result(planned.contract().text.rstrip("\n"))
        return

    if pending := planned.history.pending:
        raise StepNotPossible(f"step {pending.position} is not applied yet; wait for it, or stop the release")
    local = local_file(flag)
    if local is None or local.version != planned.file.version:
        raise SettingsError(f"EVIDENCE_FLAGS lacks the file of {flag} that workers use; update it, or add --print")
    save_flag_file(replace(planned.contract(), file=local.file), overwrite=True)
    print_safely(f"Wrote {local.file} with states. From now on, edit that file and the flag service by hand.")


def _describe_next_release(flag: PlannedFlag) -> list[str]:
    file = flag.file
    candidate = describe_route(file, flag.candidate)
    control = describe_route(file, flag.control)
    is_automatic = flag.plan.stages[0] in flag.plan.automatic
    start = "the release starts by itself." if is_automatic else f"run: {command('advance', file.flag_key)}"
    return [
        f"Wrote {file.file}: {file.experiment_key} tests {candidate} against the control {control}.",
        *_describe_plan(flag),
        f"Add the variation {candidate} to the flag, with a fixed share of 0%.",
        f"If your code chooses the route by the variation's name, add {flag.candidate} there first.",
        "If your events have an experimentKey, send only flagKey instead: the old key will be rejected.",
        f"Then deploy the file, and {start}",
    ]


def _describe_plan(flag: PlannedFlag) -> Iterator[str]:
    """Yield a line for each step, and the goal, since the plan may still be that of the last release."""
    plan = flag.plan
    steps: dict[StepKind, str] = {stage: str(flag.split_of(stage)) for stage in plan.stages}
    steps["canary"] += f", for at least {format_duration(plan.canary_time or DAY)}"
    steps["finish"] = f"after {format_duration(plan.finish_after or DEFAULT_FINISH_AFTER)} at 100%"
    steps["exclude"] = "if the readout finds a harmed segment"
    steps["stop"] = "if the readout rejects the candidate"
    for kind, details in steps.items():
        approval = "automatic" if kind in plan.automatic else "needs approval"
        yield f"  {kind:<9} {approval:<15} {details}"
    yield _describe_goal(flag)


def _describe_goal(flag: PlannedFlag) -> str:
    """Say what the candidate must show."""
    plan = flag.plan
    experiment = flag.contract().experiment
    if plan.test is None:
        return "The candidate must pass the canary. Without an A/B test, neither a gain nor a small loss is measured."
    if experiment is None or experiment.primary_metric is None:
        return f"Its test lasts up to {format_duration(plan.test)}, but cannot judge it without a primaryMetric."

    primary = flag.file.metric(experiment.primary_metric)
    as_good = f"as good on {primary.name}, within a margin of {primary.margin},"
    if experiment.goal == "as_good":
        goal = f"be {as_good}"
    elif primary.margin is not None:  # perhaps from an earlier release with the goal as_good
        goal = f"be better on {primary.name}, or {as_good} and better on another metric,"
    else:
        goal = "be better"

    unproven = " If it is undecided then, it may pass unproven." if plan.at_deadline == "expand" else ""
    return f"The candidate must {goal} in a test of up to {format_duration(plan.test)}.{unproven}"
