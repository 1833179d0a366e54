"""Which exposures the responder expects: by the flag service's split, or else by the plan or the past traffic."""

import pytest

from contracts.durations import MINUTE
from responder.flag_services import flag_service
from tests.support.flag_services.apis import webhook
from tests.support.flag_services.splits import FlagdFlag
from tests.support.rehearsal import Process, ScriptedRehearsal

pytestmark = pytest.mark.slow

PLAN = "release: {canary: 50%, test: 14d}"
STATES = "states: [{state: ab, from: 2020-01-01T00:00:00Z}]\n  rollbackWhen: {gross_harm: {unusable: true}}"


@pytest.fixture
def unreadable(tmp_path):
    """Yield a release whose flag service is a webhook."""
    with FlagdFlag(tmp_path, lambda: 0) as flag, webhook().serving() as url:
        release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
        release.process = Process(release, flag_service("webhook", url=url, token="", project="", environment=""))
        yield release


def silent_after(release, *variations):
    """Give new users these variations for five minutes. Return each silent variation with the source of its share."""
    for _ in range(5):
        for variation in variations:
            release.users += 20
            release.expose(range(release.users - 20, release.users), variation)
        release.process.silences.ask_service(release.now)
        release.respond(1)
    return {state.variation: state.source for state in release.process.silences.variations if state.noticed_at}


def test_each_service_tells_the_split_of_a_flag_without_a_plan(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
    release.edit(PLAN, STATES)
    flag.set_by_hand(0.5)
    assert silent_after(release, "control") == {"candidate": "service"}
    flag.set_by_hand(0)
    assert silent_after(release, "control") == {}


def test_a_rule_that_takes_unknown_users_makes_the_share_unknown(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
    release.edit(PLAN, STATES)
    flag.set_by_hand(0.5)
    flag.add_rule("control")
    assert silent_after(release, "control") == {}
    assert silent_after(release, "control", "candidate") == {}
    assert silent_after(release, "control") == {"candidate": "traffic"}


def test_a_rule_for_the_candidate_does_not_lower_its_share(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
    release.edit(PLAN, STATES)
    flag.set_by_hand(0.5)
    flag.add_rule("candidate")
    assert silent_after(release, "control") == {"candidate": "service"}


@pytest.mark.nightly
def test_the_hung_canary_of_a_plan_is_no_guess_despite_a_rule(flag, tmp_path):
    release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
    release.begin_canary()
    flag.add_rule("control")
    assert silent_after(release, "control", "candidate") == {}
    assert silent_after(release, "control") == {"candidate": "service"}
    assert not any(state.is_guess for state in release.process.silences.variations)


def test_a_control_without_a_route_need_not_have_exposures(tmp_path):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
        release.edit(PLAN, STATES)
        flag.set_by_hand(0.5)
        assert silent_after(release, "candidate") == {"control": "service"}

        variations = "string\n  variations: {control: old, candidate: new}"
        release.edit(variations, "boolean\n  variations: {control: false, candidate: true}")
        release.process = Process(release, flag.service())
        assert silent_after(release, "candidate") == {}


def test_the_plan_stands_in_until_the_release_is_stopped(unreadable):
    assert silent_after(unreadable, "control") == {}
    unreadable.work()
    unreadable.begin_canary()
    assert silent_after(unreadable, "control") == {"candidate": "plan"}
    unreadable.stop()
    assert silent_after(unreadable, "control") == {}


def test_our_own_rollback_is_no_silence_even_after_a_restart(unreadable):
    release = unreadable
    release.edit(PLAN, STATES)
    release.respond(1)
    assert silent_after(release, "control", "candidate") == {}
    release.raise_signal()
    assert silent_after(release, "control") == {}

    release.process.record_presence()
    release.now += MINUTE
    release.process = Process(release, None)
    assert silent_after(release, "control") == {}
