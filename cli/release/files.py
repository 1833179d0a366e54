"""The commands that rewrite a flag file: `evidence release next` and `freeze`."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Literal

import typer

from cli.console import print_result, print_safely
from cli.progress import delayed_progress
from cli.release import session
from cli.release.session import FlagArgument, local_file, open_desk
from contracts.durations import DAY, format_duration
from contracts.errors import SettingsError
from contracts.flags import Contract
from contracts.releases.commands import command
from contracts.releases.plan import ReleaseGoal, StepKind
from contracts.releases.planned_flags import DEFAULT_FINISH_AFTER, PlannedFlag, describe_route
from contracts.text.formatting import percent
from operations.new_flag_file import save_flag_file
from operations.readout_jobs.compute import recent_readout
from readout.decide.explain import explanation, gate_words
from readout.decide.release.ending import routes_to_keep
from readout.decide.release.retired import describe_removable
from readout.format import day, join_names
from readout.observe.release.checks import read_check
from responder.release.approvals import (
    StepNotPossible,
)
from responder.release.next_file import NextRelease, next_flag_file, next_test_file
from runtime.settings import load
from sinks.committing.contract_store import ContractStore, releases_of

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
    winner: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Without a plan: the variation that stays. Default: what the readout says."),
    ] = None,
    only_print: PrintOption = False,
) -> None:
    """Rewrite the flag file for the next release: the winner is control, and the candidate is a new variation.

    The candidate has the winner's route, and the plan stays as it is, apart from what you name.
    After a release without a test, the last test comes back. Without a plan, the next A/B test begins now.
    """
    named = {"modelRoute": candidate, "promptVersion": prompt, "retrievalProfile": retrieval}
    route = {field: value for field, value in named.items() if value}
    if not route:
        raise SettingsError("say what the next candidate runs, with --candidate MODEL, --prompt or --retrieval")
    local = local_file(flag)
    if local is None:
        raise SettingsError(f"EVIDENCE_FLAGS has no file for {flag}; run this where that file is")
    plan = {field: value for field, value in {"goal": goal, "test": test, "atDeadline": at_deadline}.items() if value}
    request = NextRelease(route, name, key, plan)
    if local.plan and winner:
        raise SettingsError("the steps of a release plan decide its winner; leave out --winner")

    file, advice = _next_with_plan(local, request) if local.plan else _next_without_plan(local, request, winner)
    if only_print:
        print_result(file.text.rstrip("\n"))
        return
    save_flag_file(file, overwrite=True)
    for line in advice:
        print_safely(line)


def _next_with_plan(local: Contract, request: NextRelease) -> tuple[Contract, list[str]]:
    """Return the flag file of the next release, and the lines that say what to do with it."""
    desk = open_desk(local.flag_key)
    planned = desk.read()
    _check_is_deployed(local, planned.file)

    before = PlannedFlag(local, planned.records)
    after = PlannedFlag(next_flag_file(before, request))
    kept = routes_to_keep(before, read_check(desk.storage, local.flag_key).audiences)
    removable = describe_removable(PlannedFlag(after.file, planned.records), kept, session.now())
    return after.file, [*_describe_next_release(after), *kept.values(), *removable]


def _next_without_plan(local: Contract, request: NextRelease, winner: str | None) -> tuple[Contract, list[str]]:
    """Like `_next_with_plan`, for a flag file with states."""
    storage = open_desk(local.flag_key).storage
    store = ContractStore(storage)
    if releases := releases_of(storage, local.flag_key):
        _check_is_deployed(local, store.load(releases[-1].version))

    steps = store.steps.read(local.flag_key)
    file = next_test_file(local, winner or _winner_of_readout(local), request, session.now(), steps)
    candidate = PlannedFlag(file).candidate
    date = file.experiment.decision_date if file.experiment else None
    split = ", and ".join(f"{percent(share)} to {name}" for name, share in file.allocation.items())
    return file, [
        _describe_new_roles(file),
        "The A/B test begins now" + (f", and is decided on {day(date)}." if date else "."),
        *_describe_code_changes(candidate),
        *_ask_for_gate(file, candidate),
        f"Then deploy the file, add {describe_route(file, candidate)} to the flag, and give {split or 'it users'}.",
    ]


def _check_is_deployed(local: Contract, deployed: Contract) -> None:
    """Raise StepNotPossible if workers use another release, as when the command is run twice."""
    if local.experiment_key != deployed.experiment_key:
        problem = f"{local.file} has the release {local.experiment_key}, but workers use {deployed.experiment_key}"
        raise StepNotPossible(f"{problem}; deploy that file, or restore it")


def _winner_of_readout(file: Contract) -> str:
    """Return the variation that the readout has chosen. Raises StepNotPossible if it has not decided."""
    settings = load()
    with delayed_progress() as progress:
        readout = recent_readout(settings, file.flag_key, session.now(), progress=progress)

    if readout.next_step in {"expand", "make_default"}:
        return next(name for name, step in readout.next_steps.items() if step == readout.next_step)
    if readout.next_step in {"keep_control", "roll_back"} and file.control:
        return file.control
    names = join_names(filter(None, [file.control, *file.candidates]), "or")
    problem = f'the readout names no winner, and says "{explanation.headline(readout)}"'
    raise StepNotPossible(f"{problem}; wait, or say which variation stays with --winner {names}")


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

    if pending := planned.step_log.pending:
        raise StepNotPossible(f"step {pending.position} is not applied yet; wait for it, or stop the release")
    local = local_file(flag)
    if local is None or local.version != planned.file.version:
        raise SettingsError(f"EVIDENCE_FLAGS lacks the file of {flag} that workers use; update it, or add --print")
    save_flag_file(replace(planned.contract(), file=local.file), overwrite=True)
    print_safely(f"Wrote {local.file} with states. From now on, edit that file and the flag service by hand.")


def _describe_next_release(flag: PlannedFlag) -> list[str]:
    file = flag.file
    candidate = describe_route(file, flag.candidate)
    is_automatic = flag.plan.stages[0] in flag.plan.automatic
    start = "the release starts by itself." if is_automatic else f"run: {command('advance', file.flag_key)}"
    return [
        _describe_new_roles(file),
        *_describe_plan(flag),
        f"Add the variation {candidate} to the flag, with a fixed share of 0%.",
        *_describe_code_changes(flag.candidate),
        *_ask_for_gate(file, flag.candidate),
        f"Then deploy the file, and {start}",
    ]


def _describe_new_roles(file: Contract) -> str:
    roles = PlannedFlag(file)
    candidate, control = (describe_route(file, name) for name in (roles.candidate, roles.control))
    return f"Wrote {file.file}: {file.experiment_key} tests {candidate} against the control {control}."


def _ask_for_gate(file: Contract, candidate: str) -> list[str]:
    return [gate_words.ask_for_result(file.flag_key, [candidate])] if file.offline_gate else []


def _describe_code_changes(candidate: str) -> list[str]:
    return [
        f"If your code chooses the route by the variation's name, add {candidate} there first.",
        "If your events have an experimentKey, send only flagKey instead: the old key will be rejected.",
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
