"""No step gives the feature to users outside its audience, or the candidate to users who cannot be bucketed."""

import pytest

from contracts.flag_files.exclusions import AttributeValue
from tests.support.flag_services.splits import FLAGS, unleash_strategy
from tests.support.rehearsal import ScriptedRehearsal

pytestmark = pytest.mark.slow

ENTERPRISE = AttributeValue("plan", "enterprise")
UNLEASH = [name for name in FLAGS if "unleash" in name]


@pytest.fixture
def release(request, tmp_path):
    with FLAGS[request.param](tmp_path, lambda: 0) as flag:
        yield ScriptedRehearsal(tmp_path, flag, "internal: {role: employee}, canary: 50%, test: 14d")


def begin(release):
    for _ in range(2):
        release.advance(why="a test")
        release.respond(2)
    release.exclude(ENTERPRISE)
    release.respond(2)
    assert [status for _, status in release.steps] == ["verified"] * 3


def variations(release, **attributes):
    assign = release.flag.sdk()
    return {assign(f"user {user}", attributes) for user in range(40)}


@pytest.mark.parametrize("release", ["launchdarkly"], indirect=True)
@pytest.mark.parametrize(("kind", "other"), [("user", "device"), ("conversation", "user")])
def test_launchdarkly_gives_control_to_contexts_of_other_kinds(release, kind, other):
    if kind != "user":
        shares = [{"variation": 1, "weight": 0}, {"variation": 0, "weight": 100_000}]
        release.flag.state["fallthrough"] = {"rollout": {"contextKind": kind, "variations": shares}}
    begin(release)
    assert variations(release, kind=kind) == {"control", "candidate"}
    assert variations(release, kind=other) == variations(release, kind=kind, plan="enterprise") == {"control"}


@pytest.mark.parametrize("key", ["a", "b", "c", "d"])
def test_featbit_gives_control_to_users_without_the_dispatch_key(tmp_path, key):
    flag = FLAGS["featbit"](tmp_path, lambda: 0)
    flag.key = key
    with flag:
        flag.flag["fallthrough"]["dispatchKey"] = "account"
        release = ScriptedRehearsal(tmp_path, flag, "canary: 50%, test: 14d")
        release.begin_canary()
        assert variations(release) == {"control"}


@pytest.mark.parametrize("release", ["featbit"], indirect=True)
def test_featbit_takes_steps_where_a_token_may_only_patch(release):
    release.flag.allows_put = False
    begin(release)
    assert variations(release) == {"control", "candidate"}
    release.exclude(AttributeValue("plan", "pro"))
    release.flag.before_change = lambda: release.flag.set_by_hand(0)
    release.respond(2)
    assert variations(release) == {"control"}


@pytest.mark.parametrize("release", ["featbit"], indirect=True)
def test_featbit_takes_no_step_for_a_token_without_the_permission(release):
    release.flag.has_permission = False
    release.advance()
    release.respond(2)
    assert release.flag.changes == []
    assert release.steps[-1] == ("internal", "refused")


@pytest.mark.parametrize("release", ["flagd"], indirect=True)
def test_flagd_keeps_users_out_who_have_no_key_or_whom_a_rule_keeps_out(release):
    release.flag.add_variation("off")
    release.flag.add_rule("off")
    begin(release)
    assert variations(release, email="ada@example.com", plan="enterprise", role="employee") == {"off"}
    assert release.flag.sdk()(None, {}) == "control"


@pytest.mark.parametrize("release", ["flagd"], indirect=True)
def test_a_persons_rule_for_one_country_stays_and_blocks_no_step(release):
    begin(release)
    release.flag.edit(lambda rules: {"if": [{"in": [{"var": "country"}, ["DE"]]}, "control", rules]})
    for _ in range(2):
        release.advance(why="a test")
        release.respond(2)
    assert (variations(release), variations(release, country="DE")) == ({"candidate"}, {"control"})


@pytest.mark.parametrize("release", UNLEASH, indirect=True)
def test_unleash_keeps_the_audience_of_the_rollout_through_steps_and_a_stop(release):
    constraint = {"contextName": "region", "operator": "IN", "values": ["us"]}
    patch = [{"op": "add", "path": "/constraints", "value": [constraint]}]
    release.flag.send("PATCH", f"/strategies/{release.flag.current()['strategies'][0]['id']}", patch)
    begin(release)
    assert variations(release, region="eu", plan="enterprise", role="employee") == {None}
    assert variations(release, region="us", plan="enterprise") == {"control"}
    assert variations(release, region="us", role="employee") == {"candidate"}

    release.stop()
    release.respond(1)
    assert variations(release, region="us") == variations(release, region="us", role="employee") == {"control"}
    assert variations(release, region="eu") == {None}


@pytest.mark.parametrize("release", UNLEASH, indirect=True)
def test_unleash_excludes_many_values_with_one_strategy_and_names_its_limit(release):
    begin(release)
    release.exclude(*(AttributeValue("account", str(number)) for number in range(40)))
    release.respond(2)
    assert (release.steps[-1][1], variations(release, account="39")) == ("verified", {"control"})
    release.exclude(*(AttributeValue(f"a{number}", "x") for number in range(27)))
    release.respond(1)
    assert "Unleash allows a flag 30 strategies" in release.inbox[-1].lines[0]


@pytest.mark.parametrize("release", ["unleash"], indirect=True)
def test_a_milestone_of_unleash_halts_the_release_and_a_stop_disables_the_flag(release):
    begin(release)
    release.flag.milestones.append(unleash_strategy({"candidate": 1000}, milestoneId="1"))
    release.respond(1)
    assert "a milestone of Unleash" in release.inbox[-1].lines[0]
    release.stop()
    release.respond(1)
    assert variations(release) == {None}
