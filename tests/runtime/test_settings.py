"""Settings: their names and defaults, and the errors for wrong values."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from contracts.durations import parse_duration
from contracts.errors import SettingsError
from runtime.settings import Settings, load
from tests.support.pipeline.lab import contract
from tests.support.setting_rows import describe_settings

SASL = {
    "EVIDENCE_KAFKA_SECURITY_PROTOCOL": "SASL_SSL",
    "EVIDENCE_KAFKA_SASL_MECHANISM": "SCRAM-SHA-256",
    "EVIDENCE_KAFKA_SASL_USERNAME": "evidence",
    "EVIDENCE_KAFKA_SASL_PASSWORD": "correct horse",
}


def set_all(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize(
    ("field", "default"),
    [
        ("bootstrap_servers", "localhost:9092"),
        ("lake", "./lake"),
        ("flags", Path("flags")),
        ("group", "evidence"),
        ("exposures_topic", "exposures"),
        ("outcomes_topic", "outcomes"),
        ("guardrails_topic", "guardrails"),
        ("session_timeout", parse_duration("15s")),
        ("checkpoint_interval", parse_duration("60s")),
        ("close_interval", parse_duration("5m")),
        ("out_of_orderness", parse_duration("1m")),
        ("allowed_lateness", parse_duration("1h")),
        ("idle_timeout", parse_duration("5m")),
        ("max_future", parse_duration("10m")),
        ("max_value_bytes", 1_048_576),
        ("reroute", True),
        ("web_host", "127.0.0.1"),
        ("web_port", 6066),
    ],
)
def test_names_and_defaults_do_not_change(field: str, default: object) -> None:
    """Scripts of users depend on them."""
    assert getattr(load(), field) == default


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        pytest.param("CLOSE_INTERVAL", "1h30m", parse_duration("90m"), id="duration"),
        pytest.param("CLOSE_INTERVAL", "PT10M", parse_duration("10m"), id="duration-in-iso-8601"),
        pytest.param("OUT_OF_ORDERNESS", "0s", 0, id="duration-of-nothing"),
        pytest.param("MAX_VALUE_BYTES", "2048", 2048, id="size-in-bytes"),
        pytest.param("MAX_VALUE_BYTES", "64KiB", 65_536, id="size-with-a-binary-unit"),
        pytest.param("MAX_BUFFERED_BYTES", "3 MB", 3_000_000, id="size-with-a-decimal-unit"),
        pytest.param("REROUTE", "false", False, id="boolean"),
        pytest.param("FLAGS", "/srv/flags", Path("/srv/flags"), id="path"),
        pytest.param("BOOTSTRAP_SERVERS", "a:1, [::1]:2", "a:1,[::1]:2", id="brokers"),
        pytest.param("LOG_LEVEL", "debug", "DEBUG", id="log-level-in-lower-case"),
        pytest.param("KAFKA_SECURITY_PROTOCOL", "ssl", "SSL", id="protocol-in-lower-case"),
        pytest.param("GROUP", "", "evidence", id="empty-is-unset"),
    ],
)
def test_settings_are_read_from_the_environment(
    monkeypatch: pytest.MonkeyPatch, name: str, text: str, value: object
) -> None:
    monkeypatch.setenv(f"EVIDENCE_{name}", text)
    assert getattr(load(), name.lower()) == value


def test_arguments_take_precedence_over_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EVIDENCE_LAKE", "/from/outside")
    assert load(lake="/given").lake == "/given"
    assert load(lake=None).lake == "/from/outside"


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        pytest.param("CLOSE_INTERVAL", "soon", "write it as 90s", id="no-duration"),
        pytest.param("SESSION_TIMEOUT", "0s", "greater than 0", id="no-time-at-all"),
        pytest.param("SESSION_TIMEOUT", "91s", "set at most 90s", id="longer-than-faust-allows"),
        pytest.param("MAX_VALUE_BYTES", "a lot", "not a size", id="no-size"),
        pytest.param("MAX_VALUE_BYTES", "0", "greater than 0", id="no-bytes-at-all"),
        pytest.param("MEMORY_LIMIT", "1 elephant", "not a size", id="no-memory"),
        pytest.param("WEB_PORT", "66000", "65535", id="no-port"),
        pytest.param("BOOTSTRAP_SERVERS", "kafka://a:1", "host:port", id="no-broker"),
        pytest.param("BOOTSTRAP_SERVERS", "a:1,,b:2", "host:port", id="a-broker-missing"),
        pytest.param("BOOTSTRAP_SERVERS", "a:70000", "host:port", id="no-port-of-a-broker"),
        pytest.param("OUTCOMES_TOPIC", "out comes", "not a topic name", id="no-topic"),
        pytest.param("OUTCOMES_TOPIC", "o" * 246, "not a topic name", id="too-long-with-the-dlq-suffix"),
        pytest.param("REROUTE", "perhaps", "boolean", id="no-boolean"),
        pytest.param("LOG_FORMAT", "xml", "'text' or 'json'", id="no-format"),
    ],
)
def test_the_error_for_an_invalid_value_names_the_setting(
    monkeypatch: pytest.MonkeyPatch, name: str, text: str, expected: str
) -> None:
    """The error is one line with the name, the value and the valid form, and names no other setting."""
    monkeypatch.setenv(f"EVIDENCE_{name}", text)
    with pytest.raises(SettingsError) as error:
        load()
    message = str(error.value)
    assert message.startswith(f"EVIDENCE_{name}={text}: ")
    assert expected in message
    assert message.count("EVIDENCE_") == 1
    assert "\n" not in message


def test_all_wrong_values_are_named_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    set_all(monkeypatch, {"EVIDENCE_WEB_PORT": "x", "EVIDENCE_MAX_FUTURE": "y"})
    with pytest.raises(SettingsError, match=r"EVIDENCE_MAX_FUTURE=y.*; EVIDENCE_WEB_PORT=x"):
        load()


def test_the_error_for_an_invalid_argument_names_its_environment_variable() -> None:
    with pytest.raises(SettingsError, match="EVIDENCE_WEB_PORT=-1: "):
        load(web_port=-1)


def test_unknown_name_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a misspelt name would silently leave the default in force."""
    monkeypatch.setenv("EVIDENCE_CLOSE_INTERVALL", "1m")
    with pytest.raises(
        SettingsError, match=r"EVIDENCE_CLOSE_INTERVALL is not a setting; did you mean EVIDENCE_CLOSE_INTERVAL\?"
    ):
        load()


def test_the_error_for_an_unknown_name_lists_the_known_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EVIDENCE_ZZZZZZZZZZZZZZZ", "1")
    with pytest.raises(SettingsError, match="the settings are EVIDENCE_BOOTSTRAP_SERVERS, EVIDENCE_LAKE"):
        load()


def test_the_three_topics_must_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EVIDENCE_OUTCOMES_TOPIC", "exposures")
    with pytest.raises(SettingsError, match="must all differ"):
        load()


def test_settings_are_immutable() -> None:
    with pytest.raises(ValidationError):
        load().group = "another"  # type: ignore[misc]


# security


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(
            {"KAFKA_SASL_PASSWORD": ""}, "SASL_SSL needs EVIDENCE_KAFKA_SASL_PASSWORD", id="sasl-without-password"
        ),
        pytest.param(
            {"KAFKA_SECURITY_PROTOCOL": "SSL"}, "SSL does not use EVIDENCE_KAFKA_SASL_", id="password-without-sasl"
        ),
        pytest.param(
            {"KAFKA_SECURITY_PROTOCOL": "SASL_PLAINTEXT", "KAFKA_SSL_CA": "ca.pem"},
            "SASL_PLAINTEXT does not use EVIDENCE_KAFKA_SSL_CA",
            id="authority-without-tls",
        ),
        pytest.param({"KAFKA_SSL_CERT": "cert.pem"}, "go together", id="certificate-without-key"),
        pytest.param({"KAFKA_SASL_MECHANISM": "OAUTHBEARER"}, "needs exactly one source of tokens", id="no-tokens"),
        pytest.param(
            {"KAFKA_SASL_MECHANISM": "OAUTHBEARER", "KAFKA_MSK_REGION": "eu-west-1", "KAFKA_TOKEN_COMMAND": "x"},
            "needs exactly one source of tokens",
            id="two-sources-of-tokens",
        ),
        pytest.param({"KAFKA_TOKEN_COMMAND": "x"}, "tokens need EVIDENCE_KAFKA_SASL_MECHANISM", id="tokens-for-scram"),
    ],
)
def test_inconsistent_security_settings_are_refused(
    monkeypatch: pytest.MonkeyPatch, change: dict[str, str], expected: str
) -> None:
    set_all(monkeypatch, SASL | {f"EVIDENCE_{name}": value for name, value in change.items()})
    with pytest.raises(SettingsError, match=expected):
        load()


def test_password_is_never_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the settings as text nor errors have it."""
    set_all(monkeypatch, SASL)
    assert "correct horse" not in repr(load())
    monkeypatch.setenv("EVIDENCE_KAFKA_SECURITY_PROTOCOL", "PLAINTEXT")
    with pytest.raises(SettingsError) as error:
        load()
    assert "correct horse" not in str(error.value)


def test_settings_are_passed_to_librdkafka_under_its_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """Settings without a value are left out."""
    usual = {"bootstrap.servers": "localhost:9092", "allow.auto.create.topics": "false"}
    usual |= {"topic.metadata.refresh.interval.ms": 30_000, "metadata.recovery.rebootstrap.trigger.ms": 30_000}
    assert load().librdkafka() == {**usual, "security.protocol": "PLAINTEXT"}
    set_all(monkeypatch, SASL | {"EVIDENCE_KAFKA_SSL_CA": "/ca.pem"})
    assert load().librdkafka() == {
        **usual,
        "security.protocol": "SASL_SSL",
        "sasl.mechanisms": "SCRAM-SHA-256",
        "sasl.username": "evidence",
        "sasl.password": "correct horse",
        "ssl.ca.location": "/ca.pem",
    }


# the table


def test_every_setting_is_described() -> None:
    """Each setting has a description of one line, and its default as text."""
    rows = list(describe_settings())
    assert [row.name for row in rows] == [f"EVIDENCE_{field.upper()}" for field in Settings.model_fields]
    assert all(row.meaning and "\n" not in row.meaning for row in rows)
    shown = {row.name: row.default for row in rows}
    assert shown["EVIDENCE_LAKE"] == "./lake"
    assert shown["EVIDENCE_CLOSE_INTERVAL"] == "5m"
    assert shown["EVIDENCE_REROUTE"] == "true"
    assert shown["EVIDENCE_KAFKA_SASL_PASSWORD"] == ""


def test_described_defaults_are_the_real_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    """Setting every variable to its described default must not change anything."""
    plain = load()
    set_all(monkeypatch, {row.name: row.default for row in describe_settings()})
    assert load() == plain


@pytest.mark.parametrize(("kept", "problem"), [("49h", None), ("2d", "set at least 3d")])
def test_retention_must_cover_the_metric_window_plus_a_day(kept: str, problem: str | None) -> None:
    """The window is a day long."""
    found = load(keep_events=kept, keep_facts="30d").retention_problem([contract()])
    assert (found or "").endswith(problem or "")
    assert bool(found) == bool(problem)
