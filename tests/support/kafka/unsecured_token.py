"""A token for SASL OAUTHBEARER that Apache Kafka accepts without a signature.

python tests/support/kafka/unsecured_token.py SECONDS    prints one that is valid so long
"""

import base64
import json
import sys
import time


def unsecured_token(seconds: float, user: str = "evidence") -> str:
    """Return a token of the user."""
    now = time.time()
    parts = {"alg": "none"}, {"sub": user, "iat": now - 1, "exp": now + seconds}
    return "".join(base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") + "." for part in parts)


if __name__ == "__main__":
    print(unsecured_token(float(sys.argv[1])))  # noqa: T201
