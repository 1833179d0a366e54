"""`evidence verify` on the command line."""

import json
import re
from contextlib import suppress
from typing import Annotated, Final

import typer

from cli.console import ExitCode, JsonOption, print_result
from cli.progress import delayed_progress
from contracts.errors import LakeError, NotPermitted, SettingsError
from contracts.times import parse_time_or_age
from operations.audit.audit import audit
from operations.audit.topics import AuditedTopics
from operations.forget.restoring import lost_tombstones, read_copies, read_tombstones
from runtime.clock import Clock
from runtime.kafka.topic_reader import KafkaReader
from runtime.settings import Settings, load
from sinks.storage import open_storage

_START: Final = re.compile(r"(.+):(\d+):(\d+)", re.ASCII)


def verify(
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Audit only what was read or decided since 2026-06-07T10:15:30Z, or an age such as 12h.",
        ),
    ] = None,
    partition: Annotated[list[int] | None, typer.Option(min=0, help="Audit only this partition; repeatable.")] = None,
    start: Annotated[
        list[str] | None,
        typer.Option("--from", metavar="TOPIC:PARTITION:OFFSET", help="Start at this offset; repeatable."),
    ] = None,
    lake_only: Annotated[bool, typer.Option("--lake-only", help="Run only the checks that need no Kafka.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Audit the lake: join the topics again with separate code, and compare. Exits 1 if anything is wrong."""
    settings = load()
    starts = dict(_parse_start(settings, text) for text in start or ())
    since_time = parse_time_or_age(since, Clock().now())
    topics = None if lake_only else AuditedTopics(KafkaReader(settings), starts)
    with delayed_progress() as progress:
        report = audit(
            open_storage(settings.lake), topics, partitions=partition or None, since=since_time, progress=progress
        )
    if as_json:
        print_result(json.dumps(report.as_json()))
    else:
        for line in report.lines():
            print_result(line)
    if not lake_only:
        _check_deletions(settings)
    if not report.clean:
        raise typer.Exit(ExitCode.WRONG)


def _check_deletions(settings: Settings) -> None:
    """Raise LakeError if Kafka knows of an `evidence forget` that the lake has lost."""
    with suppress(NotPermitted):
        copies = read_copies(settings)
        own = read_tombstones(settings.lake)
        if lost_tombstones(own, (copy for copy in copies if copy.lake_id == own.lake_id)):
            raise LakeError(
                "the lake has lost a deletion of users, as after a restore; run: evidence forget --restored"
            )


def _parse_start(settings: Settings, text: str) -> tuple[tuple[str, int], int]:
    match = _START.fullmatch(text)
    if match is None or match[1] not in settings.topics:
        topics = ", ".join(settings.topics)
        raise SettingsError(f"--from {text}: give topic:partition:offset, with one of the topics {topics}")
    return (match[1], int(match[2])), int(match[3])
