"""Log lines in text and JSON. Connection errors of libraries have no traceback, other errors do."""

import json
import logging
import sys
from collections.abc import Callable, Iterator

import pytest
from aiokafka.errors import KafkaConnectionError
from mode import timers

from contracts.durations import parse_duration
from runtime.logs import configure
from runtime.settings import Settings


@pytest.fixture(autouse=True)
def _as_before() -> Iterator[None]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def lost() -> None:
    raise KafkaConnectionError("no connection to node 1")


def refused() -> None:
    raise ConnectionRefusedError(111, "Connection refused")


def closed_twice() -> None:
    sys.exit("closed")


def wrong_duration() -> None:
    parse_duration("soon")


def test_only_debug_logs_show_timers_that_a_backlog_delays(capsys) -> None:
    for level in ("DEBUG", "INFO"):
        configure(Settings(bootstrap_servers="localhost:1", log_level=level))
        timers.logger.warning("Timer livelock is overlapping")
        assert bool(capsys.readouterr().err) == (level == "DEBUG")


def logged(caught: pytest.CaptureFixture[str], name: str, fault: Callable[[], None], **settings: str) -> str:
    """Return the output when this logger reports the error."""
    configure(Settings(**{"bootstrap_servers": "localhost:1", **settings}))
    try:
        fault()
    except Exception, SystemExit:
        logging.getLogger(name).exception("cannot leave the group")
    return caught.readouterr().err


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        pytest.param(lost, "KafkaConnectionError: no connection to node 1", id="client"),
        pytest.param(refused, "ConnectionRefusedError: [Errno 111] Connection refused", id="system"),
        pytest.param(closed_twice, "SystemExit: closed", id="library"),
    ],
)
def test_connection_errors_of_libraries_are_one_line(
    capsys: pytest.CaptureFixture[str], fault: Callable[[], None], expected: str
) -> None:
    [line] = logged(capsys, "aiokafka.consumer", fault).splitlines()
    assert line.endswith(f" ERROR   cannot leave the group: {expected}")
    body = json.loads(logged(capsys, "mode.services", fault, log_format="json"))
    assert (body["message"], body["exception"]) == ("cannot leave the group", expected)


@pytest.mark.parametrize(
    ("name", "fault", "level"),
    [
        pytest.param("faust.agents", wrong_duration, "INFO", id="our own error, logged by a library"),
        pytest.param("pipeline.worker", lost, "INFO", id="logged by the pipeline"),
        pytest.param("aiokafka.consumer", lost, "DEBUG", id="at DEBUG"),
    ],
)
def test_other_errors_have_a_traceback(
    capsys: pytest.CaptureFixture[str], name: str, fault: Callable[[], None], level: str
) -> None:
    assert "Traceback (most recent call last)" in logged(capsys, name, fault, log_level=level)
    body = json.loads(logged(capsys, name, fault, log_level=level, log_format="json"))
    assert "Traceback (most recent call last)" in body["exception"]


PASSWORD = """p'a"s\\s-wörd"""


@pytest.mark.parametrize("log_format", ["text", "json"])
@pytest.mark.parametrize(
    "value",
    [
        pytest.param(PASSWORD, id="as text"),
        pytest.param([PASSWORD], id="in a list"),
        pytest.param(PASSWORD.encode(), id="as bytes"),
        pytest.param(f"sasl_auth_bytes={b'c=biws,p=' + PASSWORD.encode()!r}", id="as aiokafka sends it"),
    ],
)
def test_no_password_is_logged(capsys: pytest.CaptureFixture[str], log_format: str, value: object) -> None:
    secure = {"kafka_security_protocol": "SASL_SSL", "kafka_sasl_mechanism": "PLAIN", "kafka_sasl_username": "me"}
    configure(Settings(log_format=log_format, log_level="DEBUG", kafka_sasl_password=PASSWORD, **secure))
    logging.getLogger("aiokafka.conn").debug("Request: %s", value, exc_info=ValueError(value))
    output = capsys.readouterr().err
    assert "***" in output
    assert "wörd" not in output
    assert r"w\xc3" not in output
    assert r"w\u00f6rd" not in output


def test_sasl_proofs_are_not_logged(capsys: pytest.CaptureFixture[str]) -> None:
    configure(Settings(log_level="DEBUG"))
    logging.getLogger("aiokafka.conn").debug("Request: Sasl(sasl_auth_bytes=b'c=biws,r=1\\'2,p=dHzb')")
    assert capsys.readouterr().err.endswith("Request: Sasl(sasl_auth_bytes=***)\n")


def log_lines(capsys: pytest.CaptureFixture[str], log_format: str) -> list[str]:
    configure(Settings(log_format=log_format))
    log = logging.getLogger("pipeline.worker")
    log.info('partition %d: "a\nname"', 5, exc_info=False)
    log.debug("too much")
    log.error("the disk", exc_info=OSError("no space"))
    return capsys.readouterr().err.splitlines()


def test_a_json_log_has_one_object_per_line(capsys: pytest.CaptureFixture[str]) -> None:
    first, second = map(json.loads, log_lines(capsys, "json"))
    assert first.keys() == {"time", "level", "logger", "message"}
    assert (first["level"], first["logger"], first["message"]) == ("info", "pipeline.worker", 'partition 5: "a\nname"')
    assert first["time"].endswith("Z")
    assert second["level"] == "error"
    assert second["exception"].splitlines()[-1] == "OSError: no space"


def test_a_text_log_has_level_and_message(capsys: pytest.CaptureFixture[str]) -> None:
    lines = log_lines(capsys, "text")
    assert lines[0].split(maxsplit=1)[1] == 'INFO    partition 5: "a'
    assert lines[-1].endswith("ERROR   the disk: OSError: no space")


def test_attempts_to_reach_a_lost_broker_give_one_warning(capsys):
    configure(Settings())
    for attempt in range(100):
        logging.getLogger("aiokafka").error("Unable connect to node with id %s: %s", 2, attempt)
    [line] = capsys.readouterr().err.splitlines()
    assert line.endswith("WARNING Unable connect to node with id 2: 0")
