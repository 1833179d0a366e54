"""Amazon MSK: IAM tokens for the publisher. Needs aws-msk-iam-sasl-signer-python.

    KafkaPublisher({
        "bootstrap.servers": ...,
        "security.protocol": "SASL_SSL",
        "sasl.mechanisms": "OAUTHBEARER",
        "oauth_cb": iam_tokens("eu-west-1"),
    })

The publisher's thread requests a new token before the current token expires.
"""

from collections.abc import Callable

from aws_msk_iam_sasl_signer import MSKAuthTokenProvider

__all__ = ["iam_tokens"]


def iam_tokens(region: str) -> Callable[[str], tuple[str, float]]:
    """Return the `oauth_cb` for a cluster in this AWS region. It uses the default AWS credential chain."""

    def token(_: str) -> tuple[str, float]:
        value, expires_ms = MSKAuthTokenProvider.generate_auth_token(region)
        return value, expires_ms / 1_000

    return token
