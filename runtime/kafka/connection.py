"""Translates the TLS and SASL settings for aiokafka, as `Settings.librdkafka` does for confluent-kafka.

This module replaces two names in aiokafka: `client.MetadataRequest` and `conn.AIOKafkaConnection`.
Tests in tests/runtime/kafka fail when an upgrade moves them.
"""

import asyncio
import socket
import ssl
from functools import partial
from typing import Any, Final

import aiokafka.client
import aiokafka.conn
from aiokafka.abc import AbstractTokenProvider
from aiokafka.errors import KafkaConnectionError
from aiokafka.protocol.metadata import MetadataRequest

from contracts.errors import KafkaUnavailable, SettingsError, TlsFailure
from runtime.kafka.failover import FailoverConnection
from runtime.settings import Settings
from runtime.tls import tls_context
from runtime.tokens import TokenCache

_HANDSHAKE_TIMEOUT_S: Final = 3.0

# Otherwise a consumer that asks for a topic creates it, with one partition, if the brokers allow that.
aiokafka.client.MetadataRequest = partial(MetadataRequest, allow_auto_topic_creation=False)
aiokafka.conn.AIOKafkaConnection = FailoverConnection


def aiokafka_options(settings: Settings) -> dict[str, Any]:
    """Return the connection settings for aiokafka, with passwords in clear text.

    Raises SettingsError for a certificate file that is missing or wrong.
    """
    mechanism = settings.kafka_sasl_mechanism or "PLAIN"
    password = settings.kafka_sasl_password
    return {
        "bootstrap_servers": settings.bootstrap_servers,
        "security_protocol": settings.kafka_security_protocol,
        "ssl_context": _ssl_context(settings) if settings.encrypted else None,
        "sasl_mechanism": mechanism,
        "sasl_plain_username": settings.kafka_sasl_username,
        "sasl_plain_password": password and password.get_secret_value(),
        "sasl_oauth_token_provider": TokenProvider(settings.tokens()) if mechanism == "OAUTHBEARER" else None,
    }


def _ssl_context(settings: Settings) -> ssl.SSLContext:
    ca = settings.kafka_ssl_ca
    cert = settings.kafka_ssl_cert
    key = settings.kafka_ssl_key
    try:
        context = tls_context(ca)
    except OSError as error:
        raise SettingsError(
            f"EVIDENCE_KAFKA_SSL_CA={ca}: cannot read certificates ({error.strerror}); name a PEM file"
        ) from error
    context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN  # librdkafka also needs the root of the chain
    if cert is not None:
        password = settings.kafka_ssl_key_password
        try:
            # a callable, or OpenSSL would ask for the password of an encrypted key on the terminal
            context.load_cert_chain(cert, key, lambda: password.get_secret_value() if password else "")
        except OSError as error:
            raise SettingsError(
                f"EVIDENCE_KAFKA_SSL_CERT={cert}, EVIDENCE_KAFKA_SSL_KEY={key}: cannot read the client's certificate "
                f"and key ({error.strerror or type(error).__name__}); name PEM files that belong together"
            ) from error
    return context


def tls_failure(settings: Settings) -> TlsFailure | None:
    """Return the error of a TLS handshake with the bootstrap servers, if any. aiokafka reports only "no connection"."""
    if not settings.encrypted:
        return None
    context = _ssl_context(settings)
    for broker in settings.bootstrap_servers.split(","):
        host, _, port = broker.strip().rpartition(":")
        host = host.strip("[]")
        try:
            with socket.create_connection((host, int(port)), _HANDSHAKE_TIMEOUT_S) as plain:
                context.wrap_socket(plain, server_hostname=host).close()
        except ssl.SSLError as error:
            return TlsFailure(broker, getattr(error, "verify_message", None) or error.reason or str(error))
        except OSError:
            continue
    return None


class TokenProvider(AbstractTokenProvider):  # type: ignore[misc]
    """Gives aiokafka the current token, which it asks for with each connection."""

    def __init__(self, tokens: TokenCache) -> None:
        self._tokens = tokens

    async def token(self) -> str:
        try:
            return (await asyncio.to_thread(self._tokens.current)).value
        except KafkaUnavailable as error:  # aiokafka tries again after its own errors only
            raise KafkaConnectionError(str(error)) from error

    def extensions(self) -> dict[str, str]:
        return self._tokens.extensions
