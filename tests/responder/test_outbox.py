"""Responders that share a lake send a notification once, and lose none."""

from contracts.errors import StorageUnavailable
from responder.notifications.notifier import Notification
from responder.notifications.outbox import CLAIM_TIME, Outbox
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.rehearsal import Inbox

NEWS = Notification("News: route", [], "", needs_action=False)
OUTAGE = Notification("No worker", [], "", needs_action=True, subject="responses/links/worker")


class Hanging(Inbox):
    """A notifier whose process dies during the delivery."""

    def send(self, _notification, _on_finished):
        pass


def test_one_other_responder_takes_over_a_delivery_that_does_not_end():
    storage, inbox = MemoryStorage(), Inbox()
    outboxes = [Outbox(storage, notifier) for notifier in (Hanging(), inbox, inbox)]
    for now, sent in ((0, []), (CLAIM_TIME - 1, []), (CLAIM_TIME, [NEWS]), (9 * CLAIM_TIME, [NEWS])):
        for outbox in outboxes:
            outbox.send("responses/news", NEWS, now)
        assert inbox == sent


def test_responders_resolve_a_subject_once_and_take_over_a_resolution_that_was_not_delivered():
    storage, inbox = MemoryStorage(), Inbox()
    Outbox(storage, inbox).send(OUTAGE.subject, OUTAGE, 1)
    outboxes = [Outbox(storage, notifier) for notifier in (Hanging(), inbox, inbox)]
    for now in (2, 2 + CLAIM_TIME, 9 * CLAIM_TIME):
        for outbox in outboxes:
            outbox.flush(now)
            outbox.resolve("responses/links", [], now)

    assert [notification.title for notification in inbox] == ["No worker", "Resolved: No worker"]
    assert storage.list("responses/links") == []


def test_an_outage_of_the_lake_itself_is_resolved():
    def refuse(*_):
        raise StorageUnavailable("down")

    storage, inbox = MemoryStorage(refuse), Inbox()
    outbox = Outbox(storage, inbox)
    outbox.send(OUTAGE.subject, OUTAGE, 1)
    assert inbox.alerts

    storage.on_call = lambda *_: None
    for now in (2, 3):
        outbox.resolve("responses/links", [], now)
        outbox.flush(now)
    assert (len(inbox), inbox.alerts) == (2, {})


def test_an_alert_that_an_earlier_version_has_opened_is_resolved():
    storage, inbox = MemoryStorage(), Inbox()
    inbox.send(OUTAGE)
    storage.replace(f"{OUTAGE.subject}.open", b'{"name": "", "sent_at": 1, "title": "", "link": "", "is_urgent": true}')
    Outbox(storage, inbox).resolve("responses/links", [], 2)
    assert not inbox.alerts
