"""The command `evidence relay`."""

import json
import os
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final

import typer

from cli.console import ExitCode, JsonOption, parse_duration_option, print_result, progress_bar, stop_on_signals
from contracts.errors import SettingsError
from contracts.text.formatting import count_of
from contracts.text.one_line import safe_text
from operations.relay.metrics import serving_metrics
from operations.relay.publisher import TopicTally
from operations.relay.relay import Relay
from operations.relay.retry import RelayRetry, adopt_topics, dismiss_relay_letters, retire_relay
from operations.relay.sources import RelaySource
from runtime.clock import Clock
from runtime.kafka.credential_watch import CredentialWatch
from runtime.logs import configure
from runtime.settings import Settings, load

if TYPE_CHECKING:
    from operations.relay.trial import SourceTrial

_STOP_TIMEOUT_S: Final = 20


def relay(  # noqa: PLR0913 - the options of the command
    *,
    stop_at_end: Annotated[
        bool, typer.Option("--stop-at-end", help="Read up to the end offsets found at the start, then exit.")
    ] = False,
    count: Annotated[
        int | None,
        typer.Option("--try", metavar="N", min=1, max=10_000, help="Show N recent records as events; publish nothing."),
    ] = None,
    topic: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="With --try: only this topic. Without a source file, lists its fields."),
    ] = None,
    retry: Annotated[bool, typer.Option("--retry", help="Relay the records of dead letters again, then exit.")] = False,
    since: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="With --retry: relay all records up to this age again, such as 2d."),
    ] = None,
    dismisses: Annotated[
        bool, typer.Option("--dismiss", help="Hide the relay's dead letters that no retry can repair.")
    ] = False,
    retires: Annotated[
        bool, typer.Option("--retire", help="Delete the relays' offsets, so that workers no longer wait for them.")
    ] = False,
    adopts: Annotated[
        bool, typer.Option("--adopt", help="Keep the relays' offsets after a change of the event topics, then exit.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Read other systems' topics, and publish their records as events, as defined by the files in EVIDENCE_SOURCES.

    With --stop-at-end or --retry, exits 4 if there are dead letters. With --try, exits 1 if a record would be rejected.
    """
    if sum((stop_at_end, count is not None, retry, dismisses, retires, adopts)) > 1:
        modes = "--stop-at-end, --try, --retry, --dismiss, --retire and --adopt"
        raise SettingsError(f"{modes} exclude each other; choose one")
    if topic and count is None:
        raise SettingsError("--topic requires --try; add --try 20")
    if since is not None and not retry:
        raise SettingsError("--since requires --retry")
    settings = load()
    configure(settings)

    if count is not None:
        _preview(settings, count, topic or [], as_json=as_json)
    elif retry:
        _retry(settings, since, as_json=as_json)
    elif dismisses:
        dismiss_relay_letters(settings)
        print_result("Dismissed the relay's dead letters. Readouts still count their records as lost.")
    elif retires:
        retire_relay(settings)
        print_result(
            "Workers no longer wait for a relay. A relay that starts now reads its sources from the beginning."
        )
    elif adopts:
        adopt_topics(settings)
        print_result("Relays continue at their offsets. Records that they have relayed are not published again.")
    else:
        _run(settings, stop_at_end=stop_at_end, as_json=as_json)


def _run(settings: Settings, *, stop_at_end: bool, as_json: bool) -> None:
    stop = threading.Event()
    credentials = CredentialWatch(settings)
    instance = Relay(settings, stop, stop_at_end=stop_at_end)
    stop_on_signals(stop)
    threading.Thread(target=_enforce_stop_timeout, args=(stop,), daemon=True).start()
    with (
        credentials.watching(lambda _: stop.set(), instance.has_failed_for),
        serving_metrics(settings, instance),
        progress_bar("records") as progress,
    ):
        instance.run(progress)
    if not stop.is_set():
        try:
            _report(instance.publisher.tallies, instance.sources, {}, as_json=as_json)
        finally:
            if instance.files.errors:  # a job must not go on as if it had all records
                raise instance.files.errors[0]


def _enforce_stop_timeout(stop: threading.Event) -> None:
    """Exit if stopping takes long: without brokers, librdkafka may wait for ever to commit or to leave its group."""
    stop.wait()
    time.sleep(_STOP_TIMEOUT_S)
    typer.echo("evidence: the brokers do not answer; the next relay continues from the last commit", err=True)
    os._exit(ExitCode.UNREACHABLE)


def _retry(settings: Settings, since: str | None, *, as_json: bool) -> None:
    start = None if since is None else Clock().now() - parse_duration_option("--since", since, may_be_zero=True)
    job = RelayRetry(settings)
    job.run(start)
    if count := job.corrections.uncorrected:
        problem = (
            f"{count_of(count, 'changed event')} cannot be corrected; "
            "the original version may still count, unless workers rejected it"
        )
        typer.echo(f"evidence: {problem}. Relay into new topics and a new lake before you decide", err=True)
    _report(job.publisher.tallies, job.sources, job.expired_letters, as_json=as_json)
    if count:
        raise typer.Exit(ExitCode.PARTLY)


def _report(
    tallies: Mapping[str, TopicTally], sources: Mapping[str, RelaySource], expired: Mapping[str, int], *, as_json: bool
) -> None:
    has_letters = any(tally.dead_letters for tally in tallies.values())
    if as_json:
        topics = {topic: asdict(tally) | {"dead_letters": {**tally.dead_letters}} for topic, tally in tallies.items()}
        print_result(json.dumps({"topics": topics, "gone": expired}))
    else:
        lines = [line for topic, tally in sorted(tallies.items()) for line in _tally_lines(topic, tally)]
        lines += _missing_field_lines(sources)
        lines += [f"{topic}: {count_of(count, 'record')} expired before the retry" for topic, count in expired.items()]
        if expired:
            lines.append("Expired records cannot be relayed. To hide their dead letters: evidence relay --dismiss")
        if has_letters:
            lines.append("After a fix, relay the dead letters with: evidence relay --retry")
        print_result("\n".join(map(safe_text, lines)) or "Nothing to relay.")
    if has_letters or expired:
        raise typer.Exit(ExitCode.PARTLY)


def _tally_lines(topic: str, tally: TopicTally) -> Iterator[str]:
    events = ", ".join(count_of(count, kind) for kind, count in tally.events.items() if count) or "no events"
    skipped = f"; {tally.skipped:,} matched no entry" if tally.skipped else ""
    yield f"{topic}: {count_of(tally.records, 'record')} gave {events}{skipped}"
    for reason, count in tally.dead_letters.most_common():
        yield f"  {count_of(count, 'dead letter')}: {reason}"


def _missing_field_lines(sources: Mapping[str, RelaySource]) -> Iterator[str]:
    for source in dict.fromkeys(sources.values()):
        for (field, reason), count in sorted(source.mapping.absent.items()):
            yield f"{source.file}: {field.describe(reason)} in {count_of(count, 'record')}"


def _preview(settings: Settings, count: int, topics: list[str], *, as_json: bool) -> None:
    from operations.relay.trial import try_sources  # noqa: PLC0415 - loads DuckDB, which a running relay does not need

    trials = try_sources(settings, count, topics)
    if as_json:
        print_result(json.dumps([asdict(trial) for trial in trials]))
    else:
        texts = (map(safe_text, _event_lines(trial) if trial.file else _path_lines(trial)) for trial in trials)
        print_result("\n\n".join("\n".join(lines) for lines in texts))
    if not all(trial.is_fine for trial in trials):
        raise typer.Exit(ExitCode.WRONG)


def _event_lines(trial: SourceTrial) -> Iterator[str]:
    yield f"{trial.topic}: the newest {count_of(len(trial.records), 'record')}, read by {trial.file}"
    fates = Counter[tuple[str, str]]()
    for record in trial.records:
        for event in record.events:
            fates["event", "rejected by a worker" if event.refusal else "accepted by a worker"] += 1
            yield ""
            verdict = f"a worker would reject it: {event.refusal}" if event.refusal else "a worker would accept it"
            yield f"{'✗' if event.refusal else '✓'} {record.position}: {event.kind}; {verdict}"
            yield f"  {json.dumps(event.event, ensure_ascii=False)}"
        if record.problem:
            fates["record", "not relayed"] += 1
            yield ""
            yield f"✗ {record.position}: dead letter; {record.problem}"
        elif not record.events:
            fates["record", "matched no entry"] += 1

    if fates:
        yield ""
        yield ", ".join(f"{count_of(count, noun)} {fate}" for (noun, fate), count in sorted(fates.items()))
    for warning in trial.warnings:
        yield f"! {warning}"


def _path_lines(trial: SourceTrial) -> Iterator[str]:
    yield f"{trial.topic} has no source file. Its newest {count_of(len(trial.records), 'record')}, in {trial.format}:"
    rows = [("path", "type", "records")]
    rows += [(safe_text(field.path), " or ".join(field.types), f"{field.records:,}") for field in trial.paths]
    path_width, type_width, _ = (max(map(len, column)) for column in zip(*rows, strict=True))
    if trial.paths:
        yield ""
        for path, types, records in rows:
            yield f"{path:<{path_width}}  {types:<{type_width}}  {records:>7}"
    for problem, count in Counter(record.problem for record in trial.records if record.problem).items():
        yield f"✗ {count_of(count, 'record')}: {problem}"
