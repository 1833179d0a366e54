"""An expired token is found before an incident."""

import pytest

from contracts.durations import DAY, HOUR
from contracts.flags import ContractBook, load_contract
from responder.flag_services import flag_service
from responder.notifications.notifier import Notifier
from responder.notifications.outbox import Outbox
from responder.respond.access import AccessChecks
from tests.support.flag_services.apis import DOUBLES, webhook
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, NOON
from tests.support.waiting import until

LIVE = FLAG.replace("key: route\n", "key: a/b\n") + "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n"
BOOK = ContractBook([load_contract(LIVE, "route.yaml")])


@pytest.mark.slow_variations
@pytest.mark.parametrize("name", ["featbit", "growthbook", "launchdarkly", "unleash"])
def test_a_token_that_expires_is_reported_once_within_a_day(name):
    double, chat = DOUBLES[name]("2026-01-01T00:00:00Z"), webhook()
    with double.serving() as url, chat.serving() as chat_url:
        service = flag_service(name, url=url, token="token", project="my-project", environment="production")
        checks = AccessChecks(
            service,
            lambda: BOOK,
            Outbox(MemoryStorage(), Notifier([chat_url.replace("http", "json")])),
            "https://pages",
        )

        def passes(after):
            checks.step(NOON + after)
            return checks.results["a/b"]

        assert passes(0)
        valid, double.authorization = double.authorization, "renewed"
        assert [passes(after) for after in (HOUR, DAY, DAY + HOUR)] == [True, False, False]
        double.authorization = valid
        assert passes(DAY + 2 * HOUR)
        until(lambda: chat.changes, what="the notification")

    [(_, _, sent)] = chat.changes
    assert sent["title"] == "Rollbacks would fail: a/b"
    assert "HTTP 401; check the token" in sent["message"]
    assert not double.changes
