"""Responders that share a lake send a notification once, and lose none."""

from responder.notifications.notifier import Notification
from responder.notifications.outbox import CLAIM_TIME, Outbox
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.rehearsal import Inbox

NEWS = Notification("News: route", [], "", needs_action=False)


class Hanging:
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
