"""Through the real plugins of Apprise, each need for a person opens one alert, and its end resolves that alert."""

from importlib import import_module

import pytest

from responder.notifications import notifier
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from tests.support.flag_services.apis import webhook
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pagers import serving_pager
from tests.support.responder_scene import NO_HEALTHIER, burst
from tests.support.waiting import until

pytestmark = pytest.mark.slow

URLS = ["pagerduty://integration@key", "opsgenie://key/@ada/@kim", "jira://key"]


@pytest.fixture(params=URLS)
def pager(request, monkeypatch):
    name = request.param.partition(":")[0]
    module = import_module(f"apprise.plugins.{name}")
    addresses = getattr(module, f"{name.upper()}_API_LOOKUP")
    monkeypatch.setattr(module.NotifyBase, "request_rate_per_sec", 0)
    with serving_pager() as pager:
        for region in addresses:
            monkeypatch.setitem(addresses, region, pager.url)
        monkeypatch.setenv("https_proxy", pager.url)  # no request can leave this machine
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        pager.channel = request.param
        yield pager


def expect(pager, *history):
    until(lambda: len(pager.history) >= len(history), what=f"{history} in the pager")
    assert pager.history == [*history]


def test_each_need_pages_once_and_is_resolved_by_another_responder_days_after_its_end(scene, pager):
    scene.start(pager.channel)
    burst(scene, **NO_HEALTHIER, segment="plan=free")
    burst(scene, **NO_HEALTHIER)
    burst(scene, **NO_HEALTHIER)
    expect(pager, "urgent", "urgent")
    scene.record_deliveries()

    scene.now += 2 * 24 * 3600 * 1_000_000
    scene.start(pager.channel)
    scene.skip(1)
    expect(pager, "urgent", "urgent", "resolved", "resolved")


def test_harm_after_a_quiet_rollback_wakes_a_person(scene, pager):
    scene.start(pager.channel)
    scene.signal(id="helps")
    scene.after(2)
    expect(pager, "quiet")
    scene.record_deliveries()

    scene.start(pager.channel)
    scene.after(0.2, "candidate")
    scene.signal(id="again", **NO_HEALTHIER)
    scene.skip(1)
    expect(pager, "quiet", "urgent")


def test_harm_wakes_a_person_after_a_crash_that_left_a_quiet_rollback_unrecorded(scene, pager, monkeypatch):
    send = Notifier.send
    with monkeypatch.context() as crash:
        crash.setattr(Notifier, "send", lambda self, notification, _on_finished: send(self, notification))
        scene.start(pager.channel)
        scene.signal(id="helps")
        scene.after(2)
    expect(pager, "quiet")

    scene.start(pager.channel)
    scene.after(0.2, "candidate")
    scene.signal(id="again", **NO_HEALTHIER)
    assert scene.after(2, "candidate") == ["still_exposed"]
    expect(pager, "quiet", "urgent")


def test_a_retry_does_not_open_an_alert_after_its_resolution(pager, monkeypatch):
    monkeypatch.setattr(notifier, "_PAUSES_S", (0, 0.05))
    pager.failures = 1
    channel = Notifier([pager.channel])
    channel.send(Notification("The canary has started", [], "link", needs_action=False))
    outage = Notification("No worker is running", [], "link", needs_action=True, subject="outage")
    channel.send(outage)
    channel.send(outage._replace(effect="resolve"))
    expect(pager, "urgent", "resolved")


def test_deployments_that_share_a_pager_have_their_own_alerts(pager):
    outage = Notification("No worker is running", [], "link", needs_action=True, subject="outage")
    for deployment in ("staging", "production"):
        Notifier([pager.channel], deployment).send(outage)
    expect(pager, "urgent", "urgent")
    if "@ada" in pager.channel:
        assert [len(alert["responders"]) for alert in pager.open.values()] == [2, 2]


def test_the_alert_of_a_renamed_owner_is_resolved_in_their_pager(pager):
    storage = MemoryStorage()
    page = Notification("Harm", [], "link", needs_action=True, subject="responses/incidents/route", flag_key="route")
    with webhook().serving() as chat:
        old, new = (Notifier([chat.replace("http", "json"), f"{owner}={pager.channel}"]) for owner in ("old", "new"))
        old.owner_of = lambda _: "old"
        Outbox(storage, old).send("responses/page", page, 1)
        until(lambda: pager.open)
        outbox = Outbox(storage, new)
        until(lambda: outbox.resolve("responses/incidents", [], 2) or not storage.list("responses/incidents"))
    assert pager.history == ["urgent", "resolved"]
