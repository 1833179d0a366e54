"""Apache Kafka with authentication and access control lists."""

import re
from typing import Any, Final

from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from tests.support import ROOT
from tests.support.kafka.brokers import PASSWORD, USERNAME, ApacheKafka


def secure_settings(broker: ApacheKafka, mechanism: str) -> dict[str, Any]:
    return {
        "kafka_security_protocol": "SASL_SSL",
        "kafka_sasl_mechanism": mechanism,
        "kafka_sasl_username": USERNAME,
        "kafka_sasl_password": PASSWORD,
        "kafka_ssl_ca": broker.certificates.ca,
    }


SECURITY: Final = (ROOT / "docs" / "security.md").read_text()
RIGHTS: Final = {
    command: cells.split("|")
    for command, cells in re.findall(r"^\| `evidence ([^`]+)` \|(.*)\|$", SECURITY, re.MULTILINE)
}
"""By command: the cells of its row in the table of permissions."""


def allow(broker: ApacheKafka, kind: ResourceType, name: str, operations: str) -> None:
    """Give the user these rights on a topic or group, and no others."""
    names = [re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).upper() for name in re.findall(r"\w+", operations)]
    wanted = [(USERNAME, AclOperation[name]) for name in names]
    rules = [
        AclBinding(kind, name, ResourcePatternType.LITERAL, f"User:{user}", "*", operation, AclPermissionType.ALLOW)
        for user, operation in [*wanted, ("nobody", AclOperation.READ)]  # without a rule it would be open to everyone
    ]
    client = AdminClient({"bootstrap.servers": broker.bootstrap})
    for answer in client.create_acls(rules).values():
        answer.result()
