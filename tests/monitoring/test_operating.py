"""Every command in the manual exists, the commands for operators run, and the reference tables are complete."""

import json
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import pytest

from cli.console import ExitCode
from cli.main import COMMANDS, load_command, main
from contracts.dead_letters import REASONS, DeadLetter
from export.metrics import EXPORT_METRICS
from pipeline.telemetry.metrics import METRICS
from responder.respond.metrics import RESPONDER_METRICS
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.kafka.brokers import ApacheKafka
from tests.support.pages import README, ROOT, Terminal, assert_shown, blocks, docs, exchanges, rehearse
from tests.support.setting_rows import describe_settings

PAGE: Final = docs("operating", "alerts", "dead-letters", "deploying", "settings", "prometheus", "security", "buckets")
PUBLISHING: Final = docs("publishing")
ALL_PAGES: Final = README + docs(*(page.stem for page in (ROOT / "docs").glob("*.md")))
REFUSED: Final = 120


def table(header: str) -> list[list[str]]:
    """Return the cells of each row of the table whose header line begins with `header`."""
    _, _, below = PAGE.partition(f"\n{header}")
    rows = below.split("\n\n")[0].splitlines()[2:]
    assert rows, f"no table begins with {header}"
    return [[cell.strip() for cell in row.strip("|").split(" | ")] for row in rows]


def typed(pages: str) -> list[str]:
    """Return all commands in the text and in the sessions."""
    return sorted(
        {*re.findall(r"^\$ (evidence .+)$", pages, re.MULTILINE), *re.findall(r"`(evidence [a-z][^`]*)`", pages)}
    )


@pytest.mark.parametrize("line", typed(ALL_PAGES))
def test_documented_commands_exist(line: str) -> None:
    _, name, *words = re.sub(r'"[^"]*"', "SQL", line).split()
    if words and f"{name} {words[0]}" in COMMANDS:
        name += f" {words.pop(0)}"
    assert name in COMMANDS
    command = load_command(name)
    while words and hasattr(command, "commands"):
        assert words[0] in command.commands, line
        command = command.commands[words.pop(0)]
    known = {option for parameter in getattr(command, "params", ()) for option in parameter.opts}
    assert {word for word in words if word.startswith("--")} <= known


@pytest.mark.slow_variations
@pytest.mark.parametrize("line", [line for line in typed(PAGE) if line.startswith('evidence query "')])
def test_documented_queries_run(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [sql] = re.findall(r'"(.*)"', line)
    open_lake(LocalStorage(tmp_path), lambda: "lake")
    monkeypatch.setenv("EVIDENCE_LAKE", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["evidence", "query", "--json", sql])
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code


@pytest.mark.nightly
def test_commands_print_what_the_page_shows(own_apache: ApacheKafka, tmp_path: Path) -> None:
    """From an empty cluster to a fact; then what on-call sees of a service that breaks the contract."""
    replaced = {"localhost:9092": own_apache.bootstrap, "build/demo/flags": "examples"}
    terminal = Terminal(tmp_path, replaced=replaced)
    chapters = ("Exposures", "Outcomes", "Guardrails")
    events = [json.loads(blocks(chapter, "json", PUBLISHING)[0].text) for chapter in chapters]
    for command, answer in exchanges("Start", PAGE):
        if command.startswith("evidence worker"):
            publish(terminal, zip(("exposures", "outcomes", "guardrails"), events, strict=True))
        assert_shown(answer, terminal.type(command))

    wrong = {"flagKey": events[0]["flagKey"], "unitId": None}
    publish(terminal, [("outcomes", wrong)] * REFUSED, key=events[0]["unitId"])
    terminal.type("evidence worker --stop-at-end")
    # The page shows the status of a live deployment.
    (status, shown), *_ = exchanges("", docs("operating"))
    worker = "EVIDENCE_WEB_PORT=0 evidence worker > worker.log 2>&1"
    is_healthy = "evidence status | grep --quiet 'partitions are healthy'"
    assert_shown(shown, terminal.type(f"{worker} & until {is_healthy}; do sleep 1; done; {status}; kill $!; wait"))
    page = docs("dead-letters")
    rehearse(terminal, [*exchanges("", docs("doctor")), *exchanges("Replay", page), *exchanges("Dismiss", page)])

    misspelt = [events[1] | {"variation": "canddate", "eventId": str(number)} for number in range(40)]
    publish(terminal, [("outcomes", event) for event in misspelt])
    terminal.type("evidence worker --stop-at-end")
    rehearse(terminal, exchanges("Repair a bad deploy", page))


def publish(terminal: Terminal, events: Iterable[tuple[str, object]], key: str | None = None) -> None:
    """Publish with the example in Python; `key` replaces the unit ID."""
    text = (ROOT / "examples" / "publish.py").read_text()
    if key is not None:
        text = text.replace('event["unitId"]', repr(key))
    for shown, here in terminal.replaced.items():
        text = text.replace(shown, here)
    calls = "".join(f"publish({topic!r}, {event!r})\n" for topic, event in events)
    (terminal.directory / "publish.py").write_text(f"{text}\n\n{calls}assert producer.flush(60) == 0\n")
    terminal.type("python publish.py")


def test_the_named_version_of_kafka_is_tested() -> None:
    pom = (ROOT / "tests" / "support" / "kafka" / "pom.xml").read_text()
    assert re.findall(r"Apache Kafka ([\d.]+\d)", PAGE) == re.findall(r"<kafka\.version>(\d+\.\d+)", pom)


def test_every_setting_is_documented() -> None:
    cells = [[f"`{row.name}`", f"`{row.default}`" if row.default else "", row.meaning] for row in describe_settings()]
    assert table("| setting |") == cells


@pytest.mark.parametrize(
    ("header", "metrics"),
    [("| metric |", METRICS), ("| responder metric |", RESPONDER_METRICS), ("| export metric |", EXPORT_METRICS)],
)
def test_every_metric_is_documented(header, metrics) -> None:
    cells = [[f"`{name}`", ", ".join(f"`{each}`" for each in one.labels), one.help] for name, one in metrics.items()]
    assert table(header) == cells


def test_every_exit_code_is_documented() -> None:
    assert [code for code, _ in table("| exit code |")] == [str(code.value) for code in ExitCode]


def test_every_dead_letter_reason_is_documented() -> None:
    assert {reason.strip("`") for reason, *_ in table("| reason |")} == {*REASONS}


def test_every_header_of_a_dead_letter_is_named() -> None:
    letter = DeadLetter("t", 0, 0, "not_json", "decode", "", "", "", 0, 0, "", 0, None, b"x", flag="f", variation="v")
    assert [name for name, _ in letter.truncate(0).headers() if f"`{name}`" not in PAGE] == []
