"""Which certificates of servers are trusted."""

import ssl
from pathlib import Path


def tls_context(ca: Path | None = None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in a PEM file, or else those of the system. Raises OSError."""
    context = ssl.create_default_context(cafile=ca)
    allow_private_authorities(context)
    return context


def allow_private_authorities(context: ssl.SSLContext) -> None:
    """Turn off Python's strict checks. The chain and the host name are still verified.

    The strict checks reject most private authorities, which lack the key usage extension.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
