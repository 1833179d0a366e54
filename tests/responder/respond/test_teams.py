"""One responder changes each flag in its own project, and tells each team only of its own flags."""

from contextlib import ExitStack

import pytest

from contracts.durations import HOUR, MINUTE
from contracts.errors import SettingsError
from contracts.flags import ContractBook, load_contract
from contracts.times import to_datetime
from responder.flag_services import flag_service
from responder.notifications.notifier import GENERAL, Notification, Notifier
from responder.notifications.outbox import Outbox
from responder.policy import ResponsePolicy
from responder.respond.access import AccessChecks
from responder.respond.pipeline_watch import PipelineWatch
from responder.respond.team_checks import TeamChecks
from sinks.health_reader import HealthReader
from sinks.responder_presence import ResponderPresence, WatchedVariation
from sinks.worker_reports import write_report
from tests.support.flag_services.apis import DOUBLES, webhook
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, NOON
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import Inbox
from tests.support.responder_scene import NO_HEALTHIER, burst
from tests.support.waiting import until

PAGE = Notification("Harm", [], "link", needs_action=True, subject="responses/incidents/route", flag_key="route")


def flag(key, project="null"):
    """Return a flag whose owner has the same name."""
    text = FLAG.replace("route", key).replace("ai_platform", key).replace("  type:", f"  project: {project}\n  type:")
    return load_contract(text + "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n", "flag.yaml")


@pytest.fixture
def inbox():
    inbox = Inbox()
    inbox.owners = {"search", "support"}
    inbox.owner_of = lambda flag_key: flag_key
    return inbox


def launchdarkly(url="http://127.0.0.1:1", token="token"):  # noqa: S107
    return flag_service("launchdarkly", url=url, token=token, project="shop", environment="production")


def team_checks(inbox):
    policy = ResponsePolicy(launchdarkly(), apply=True, quiet=MINUTE, grace=MINUTE, pages_url="")
    return TeamChecks(MemoryStorage(), inbox, policy, NOON)


@pytest.mark.parametrize(
    ("owner", "counts"), [("a", [0, 1, 0]), ("@org/b c", [0, 0, 1]), ("c", [1, 0, 0]), (None, [1, 0, 0])]
)
def test_a_page_goes_to_the_owners_channels_or_else_to_the_general_ones(owner, counts):
    chats = {prefix: webhook() for prefix in ("", "a=", "@org/b%20c=")}
    with ExitStack() as stack:
        urls = [prefix + stack.enter_context(chat.serving()) for prefix, chat in chats.items()]
        notifier = Notifier([url.replace("http", "json") + "?verify=no" for url in urls])
        notifier.owner_of = lambda _: owner
        outbox = Outbox(MemoryStorage(), notifier)
        outbox.send("responses/page", PAGE, NOON)
        until(lambda: outbox.flush(NOON) or not outbox.is_pending("responses/page"))
    assert [len(chat.changes) for chat in chats.values()] == counts


def test_channels_of_owners_require_a_general_channel():
    with pytest.raises(SettingsError, match="add a --notify URL without OWNER="):
        Notifier(["search=json://127.0.0.1:1"])


def test_channels_of_owners_cannot_be_separated_by_commas():
    with pytest.raises(SettingsError, match="separate channels by spaces"):
        Notifier(["json://127.0.0.1:1,search=json://127.0.0.1:2"])
    assert not Notifier(["json://127.0.0.1:1,json://127.0.0.1:2?a=1,2&b=http://c"]).owners


@pytest.mark.parametrize(
    "url",
    [
        "slack://A/B/C,search=pagerduty://KEY@API_KEY",
        "json://127.0.0.1:1?verify=no,search=json://127.0.0.1:2",
        "json://127.0.0.1:1?verify=no,search=https://hooks.slack.com/services/T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7",
        "ntfy://127.0.0.1:1/alerts?actions=action=view,label=Open,url=https://example.com,search=json://127.0.0.1:2",
    ],
)
def test_a_second_owner_is_refused_after_parameters_too(url):
    with pytest.raises(SettingsError, match="separate channels by spaces"):
        Notifier([url])


@pytest.mark.parametrize(
    "url",
    [
        "mailto://user:secret@example.com?to=a@example.com,b@example.com",
        "ntfy://127.0.0.1:1/alerts?mode=private&tags=warning,skull&click=https://example.com/a,b",
        "ntfy://127.0.0.1:1/alerts?mode=private&actions=action=view,label=Chat,url=slack://open",
        "ntfy://127.0.0.1:1/alerts?mode=private&actions=http,Ack,https://ntfy.sh/acks,body=https://example.com",
        "json://127.0.0.1:1?:links=runbook=https://example.com/a,pages=https://example.com/b",
        "opsgenie://KEY/@team?tags=a,b&+region=eu,us",
    ],
)
def test_commas_in_parameters_are_accepted(url):
    assert Notifier([url, f"search={url}"]).owners == {"search"}


@pytest.mark.parametrize(
    "button", ["action=view,label=Open,url=https://example.com", "view,Open,https://example.com,clear=true"]
)
def test_ntfy_gets_the_whole_button(button):
    from apprise import Apprise  # noqa: PLC0415 - slow

    url = f"ntfy://127.0.0.1:1/alerts?mode=private&actions={button}"
    [channel] = Notifier([url])._channels  # noqa: SLF001
    assert [service.url() for service in channel._apprise] == [Apprise.instantiate(url).url()]  # noqa: SLF001


def test_the_flag_of_an_owner_without_channels_rings_no_other_teams_pager():
    urls = ["json://127.0.0.1:1", "search=pagerduty://KEY@API_KEY"]
    notifier = Notifier(urls)
    notifier.owner_of = lambda _: "billing"
    reached = []
    for channel in notifier._channels:  # noqa: SLF001
        channel.send = lambda _, audience=channel.audience: reached.append(audience) or True

    outbox = Outbox(MemoryStorage(), notifier)
    outbox.send("responses/page", PAGE, NOON)
    until(lambda: outbox.flush(NOON) or not outbox.is_pending("responses/page"))
    assert reached == [GENERAL]


def test_an_incident_ends_for_its_former_owner_too(scene):
    scene.inbox.owners = {"ai_platform", "search"}
    burst(scene, **NO_HEALTHIER)
    (scene.settings.flags / "route.yaml").write_text(FLAG.replace("ai_platform", "search"))
    scene.start()
    scene.skip(120)
    assert [(sent.title.partition(":")[0], sent.audience) for sent in scene.inbox] == [
        ("Action needed", "ai_platform"),
        ("Incident over", "search"),
        ("Resolved", "ai_platform"),
    ]
    assert not scene.inbox.alerts


def test_variations_that_fall_silent_together_page_each_owner(inbox):
    storage, now = MemoryStorage(), NOON + HOUR
    write_report(storage, worker_report(now))
    health = HealthReader(storage)
    health.refresh(now)
    health.variations = [
        WatchedVariation(key, "candidate", 0.5, "service", NOON, NOON + MINUTE) for key in inbox.owners
    ]
    watch = PipelineWatch(storage, health, inbox, "", NOON)
    for _ in range(3):
        watch.step(now)
    assert sorted((sent.flag_key, sent.audience) for sent in inbox) == [("search", "search"), ("support", "support")]


@pytest.mark.parametrize("name", ["featbit", "growthbook", "launchdarkly", "unleash"])
@pytest.mark.parametrize(("project", "is_found"), [("my-project", True), ("null", False), (17, False)])
def test_a_flag_is_looked_up_in_its_project_and_that_projects_environment(inbox, name, project, is_found):
    options = {"project": "shop", "environment": "live", "project_environments": {"my-project": "production"}}
    with DOUBLES[name]("2026-01-01T00:00:00Z").serving() as url:
        service = flag_service(name, url=url, token="token", **options)
        checks = AccessChecks(service, lambda: [flag("a/b", project)], Outbox(MemoryStorage(), inbox), "")
        checks.step(NOON)
    assert checks.results == {"a/b": is_found}


@pytest.mark.parametrize(("token", "audiences"), [("token", ["search", "support"]), ("expired", [GENERAL])])
def test_a_missing_flag_concerns_its_owner_and_an_expired_token_the_platform(inbox, token, audiences):
    book = ContractBook([flag("search"), flag("support")])
    with DOUBLES["launchdarkly"]("2026-01-01T00:00:00Z").serving() as url:
        checks = AccessChecks(launchdarkly(url, token), lambda: book, Outbox(MemoryStorage(), inbox), "")
        for _ in book:
            checks.step(NOON)
    assert [sent.audience for sent in inbox] == audiences


@pytest.mark.parametrize(
    ("owners", "findings"),
    [
        (["search", "support", "supply"], []),
        (["serach", "support"], ["The owner serach of serach has no channel, but search has."]),
        (["search", "SEARCH", "support"], ["The owner SEARCH of SEARCH has no channel, but search has."]),
        (["find", "support"], ["The owner search has a channel, but no flag."]),
    ],
)
def test_a_misspelt_owner_is_reported_once_until_it_is_corrected(inbox, owners, findings):
    checks = team_checks(inbox)
    for names in (owners, owners, inbox.owners):
        checks.check_owners(ContractBook(map(flag, names)), NOON)
    assert [sent.lines[0] for sent in inbox] == findings
    assert not inbox.alerts


@pytest.mark.parametrize(
    ("project", "minutes", "count"), [("search", 4, 1), ("search", 3, 0), ("shop", 4, 0), ("", 4, 0)]
)
def test_a_responder_of_another_project_is_reported_if_it_stays(inbox, caplog, project, minutes, count):
    checks, now = team_checks(inbox), NOON + minutes * MINUTE
    for _ in range(2):
        checks.check_responders([ResponderPresence(to_datetime(now), "rolls_back", project=project)], now)
    assert len(inbox) == count
    assert ("Run one responder for all teams" in caplog.text) == (project == "search")
