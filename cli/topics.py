"""`evidence topics`: creates the topics, checks them, and continues a lake after they have changed."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Annotated

import typer

from cli.console import ExitCode, JsonOption, confirm, print_result, print_safely, progress_bar, warn
from contracts.errors import KafkaError, SettingsError
from contracts.flags import ContractBook
from contracts.text.formatting import count_of
from contracts.times import format_time
from operations.topics.adoption import AdoptionPlan
from operations.topics.checks import find_problems
from operations.topics.cluster import fit_dead_letter_topics, open_adoption, unfit_dead_letter_topics
from pipeline.flag_files.in_use import known_flags
from runtime.kafka import topics as cluster
from runtime.settings import Settings, load
from sinks.committing.manifest import Gap
from sinks.storage import open_storage

topics = typer.Typer(
    help="Create and check the topics, or adopt changed ones.", no_args_is_help=True, add_completion=False
)


@topics.command("create")
def create(
    partitions: Annotated[int, typer.Option(min=1, help="Partitions per topic, if no input topic exists yet.")] = 12,
    replication: Annotated[int, typer.Option(help="Replication factor; -1 for the brokers' default.")] = -1,
    as_json: JsonOption = False,
) -> None:
    """Create any missing topics: the input topics, their dead-letter topics, and two for signals and deletions."""
    settings = load()
    results = cluster.create_topics(settings, _contracts(settings), partitions, replication)
    try:
        results.append(cluster.create_forgotten_topic(settings, replication))
    except KafkaError as error:  # workers can start without it
        warn(str(error))
    if as_json:
        print_result(json.dumps([asdict(topic) for topic in results]))
        return
    for topic in results:
        state = "created" if topic.made else "exists"
        caveat = f", but {topic.problem}" if topic.problem else ""
        print_result(f"{topic.topic:<24} {count_of(topic.partitions, 'partition'):>15}  {state}{caveat}")


@topics.command("check")
def check(as_json: JsonOption = False) -> None:
    """List problems of the topics and reasons why a worker would not start, each with its fix. Exits 1 on errors."""
    settings = load()
    problems = find_problems(settings, open_storage(settings.lake), _contracts(settings))
    if as_json:
        fields = ("severity", "topic", "message", "remedy")
        print_result(json.dumps([{name: getattr(problem, name) for name in fields} for problem in problems]))
    else:
        for problem in problems:
            print_safely(f"{problem.severity}: {problem.topic}: {problem.message}; {problem.remedy}")
        if not problems:
            print_result("the topics are fine")
    if any(problem.severity == "error" for problem in problems):
        raise typer.Exit(ExitCode.WRONG)


@topics.command("adopt")
def adopt(
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only explain the changes and their cost.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Continue to use the lake after its topics changed or records were lost. Keeps its facts and open windows.

    Covers added partitions, renamed or recreated topics, a new cluster, expired records and lost open-events files.
    If it is interrupted, run it again.
    """
    if as_json and not (yes or dry_run):
        raise SettingsError("--json cannot ask for confirmation; add --yes or --dry-run")
    settings = load()
    adoption = open_adoption(settings)
    with progress_bar("records compared") as adoption.progress:
        plan = adoption.plan()
    unfit = unfit_dead_letter_topics(settings) if plan.changes else []
    if not as_json:
        print_result("\n".join(_explain(plan, unfit)))

    adopts = bool(plan.changes) and not dry_run
    if adopts:
        if not yes:
            confirm("Continue? This cannot be undone.", "add --yes")
        if unfit:
            fit_dead_letter_topics(settings)
        with progress_bar("records compared") as adoption.progress:
            plan.gaps = adoption.apply()

    if as_json:
        print_result(
            json.dumps({**asdict(plan), "gaps": [*map(dict, plan.gaps)], "dry_run": dry_run, "adopted": adopts})
        )
    elif adopts:
        print_result(f"\nDone. The lake continues in generation {plan.generation}; start the workers again.")
        if plan.gaps:
            print_result('To see the recorded losses: evidence query "FROM gaps"')
    elif plan.changes:
        print_result("\nDry run: nothing was changed.")


def _explain(plan: AdoptionPlan, unfit_dead_letters: Sequence[str]) -> Iterator[str]:
    if not plan.changes:
        yield "Nothing to adopt: the topics continue where the lake ends."
        return

    yield "What changed"
    yield from (f"  {change}" for change in plan.changes)

    yield "\nWhat happens"
    yield "  All facts are kept, and open windows continue."
    if plan.starts_generation:
        open_events = count_of(plan.open_events, "open event")
        yield f"  Running workers stop, and generation {plan.generation} starts with {open_events}."
    if plan.mirrored:
        yield f"  The new topics are read from the start, except {count_of(plan.mirrored, 'record')} already read."
    elif plan.new_topics:
        yield "  The new topics are read from the start."
    if unfit_dead_letters:
        yield f"  These dead-letter topics are created or get more partitions: {', '.join(unfit_dead_letters)}."

    yield "\nWhat it costs"
    yield from (f"  {cost}" for cost in _costs(plan))


def _costs(plan: AdoptionPlan) -> Iterator[str]:
    yield from map(_describe_gap, plan.gaps)
    if plan.events_in_lost_segments:
        lost = count_of(plan.events_in_lost_segments, "open event", "are")
        yield f"Up to {lost} lost. Restoring the files avoids this."
    if plan.gaps or plan.events_in_lost_segments:
        yield "Each loss is recorded as a gap, which the account, the audit and readouts show."
    elif plan.mirrored:
        yield "No record is lost, provided that the mirror is complete."
    else:
        yield "No record is lost."
    if plan.backlog:
        yield f"Up to {plan.backlog:,} unread records are copied to new partitions; other consumers see them twice."
    if plan.starts_generation:
        yield "evidence verify no longer compares earlier records with Kafka; it still checks their files and offsets."


def _describe_gap(gap: Gap) -> str:
    location = f"{gap.topic} [{gap.partition}]"
    if gap.next_offset is None:
        return (
            f"{location}: unread records of the old topic, if it had any from offset {gap.first_offset} on, are lost."
        )
    lost = "1 unread record is lost" if gap.records == 1 else f"{gap.records:,} unread records are lost"
    times = f", from about {format_time(gap.since)} to {format_time(gap.until)}" if gap.since and gap.until else ""
    return f"{location}: {lost}, offsets {gap.first_offset} to {gap.next_offset - 1}{times}."


def _contracts(settings: Settings) -> ContractBook:
    """Return the flags that workers know. Their fact windows determine the retention that the topics need."""
    return known_flags(settings.flags, open_storage(settings.lake)).usable_contracts()
