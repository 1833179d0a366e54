"""Names the kind of a notification's failure, without any part of the channel's secret URL.

Apprise catches each error, and only logs a message that may quote the URL. It does so while it handles the error, and
in the thread that sends. So a log handler sees the error itself.
"""

import logging
import re
import smtplib
import socket
import ssl
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

UNKNOWN_FAILURE: Final = "the service has not accepted it; check the channel"

last_failure: Final = ContextVar("last_failure", default=UNKNOWN_FAILURE)
"""The cause and the fix of this thread's last failure."""

_STATUS: Final = re.compile(r"\berror=([1-5]\d\d)\b")
_WRONG_NAME_CODES: Final = (62, 64)  # of OpenSSL, for a host name and an IP address
_FAILURES: Final = {
    ssl.SSLError: "the TLS handshake has failed; check the URL's scheme and port",
    socket.gaierror: "its host name is unknown; check the URL",
    TimeoutError: "its server has not answered in time; check the server and the network",
    ConnectionError: "its server has refused or closed the connection; check the URL's host and port",
    smtplib.SMTPAuthenticationError: "its server has rejected the login; check the URL's user and password",
}


class FailureRecorder(logging.Handler):
    """Sets `last_failure` for Apprise's warnings, and prints nothing."""

    def emit(self, record: logging.LogRecord) -> None:
        if error := sys.exception():
            note_error(error)
        elif status := _STATUS.search(record.getMessage()):
            note_status(int(status[1]))


def note_error(error: BaseException) -> None:
    causes = [*_causes_of(error)]
    known = (text for cause in causes if (text := _describe(cause)))
    last_failure.set(next(known, f"{type(causes[-1]).__name__}; check the channel"))


def note_status(status: int) -> None:
    last_failure.set(f"its server has answered with HTTP status {status}; check the URL and its token")


def _causes_of(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__context__


def _describe(error: BaseException) -> str | None:
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _WRONG_NAME_CODES:  # OpenSSL's message quotes the host
            return "its certificate is for another name; check the URL's host"
        fix = "renew it, or add its authority to the system's, or to SSL_CERT_FILE"
        return f"its certificate is not trusted ({error.verify_message}); {fix}"
    return next((text for kind, text in _FAILURES.items() if isinstance(error, kind)), None)
